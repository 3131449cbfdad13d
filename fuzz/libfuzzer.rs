//! The libFuzzer entry point. Runs the target named by `PLURIX_FUZZ_TARGET`.

#![no_main]

use std::env;
use std::sync::LazyLock;

use plurix_fuzz::Target;

static TARGET: LazyLock<&Target> = LazyLock::new(|| {
    let name = env::var("PLURIX_FUZZ_TARGET").expect("PLURIX_FUZZ_TARGET names a target");
    plurix_fuzz::target(&name).expect("the target is listed in TARGETS")
});

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| (TARGET.check)(bytes));
