//! Tests that every combination of options either takes effect or is rejected as a usage error.

use crate::common::{fails, verified};

/// One command line per row. After the colon are the words that its error must contain.
const REJECTED: &str = "\
run jacobi --model transactional --message-logging: --model --message-logging
run jacobi --model transactional --block-size 8KiB: --model --block-size
run jacobi --model transactional --team-checkpoint-interval 1s: --model --team-checkpoint-interval
submit --join unix:x --model transactional --checkpoint-interval 1s ./a: --model --checkpoint-interval
run jacobi --message-logging --on-failure shrink: --message-logging --on-failure
run jacobi --checkpoint log: --checkpoint --model
run --checkpoint log ./a: --checkpoint --model
run bank --checkpoint independent: --checkpoint independent
run jacobi --checkpoint-interval 64KiB: --checkpoint-interval --team-checkpoint-interval
run bank --checkpoint-overhead 5: --checkpoint-overhead team
run jacobi --model transactional --checkpoint-buffer 1GiB: --checkpoint-buffer --model
run jacobi --checkpoint none --mtbf 24h: --mtbf none
run jacobi --checkpoint-interval 5s --mtbf 24h: --mtbf fixed
run jacobi --checkpoint-overhead 5% --mtbf 24h: --checkpoint-overhead --mtbf
run jacobi --checkpoint-overhead 0: --checkpoint-overhead 0.1%
run jacobi --checkpoint blocking --checkpoint-buffer 1GiB: --checkpoint-buffer blocking
submit --join unix:x --checkpoint-interval 1s --checkpoint-overhead 5 ./a: --checkpoint-overhead fixed
run bank --team-checkpoint-interval 1s: --team-checkpoint-interval team
run bank --checkpoint none --checkpoint-interval 1s: none --checkpoint-interval
run bank --checkpoint none --backup-to x: none --backup-to
page-server --dir x --checkpoint none --backup-to x: none --backup-to
run bank --checkpoint none --keep-checkpoints 3: none --keep-checkpoints
run bank --checkpoint none --compress none: none --compress
run bank --segment-bytes 1MiB: --segment-bytes 1GiB
run bank --heap-bytes 1.5GB: --heap-bytes 4KiB
run bank --durability replicated: --durability --page-servers
run bank --snoop multicast: --snoop --model
run jacobi --snoop multicast --model transactional: --snoop --model
run jacobi --snoop multicast --checkpoint none: --snoop --checkpoint
run jacobi --snoop multicast --stations 1: --snoop --stations
run jacobi --snoop-bytes 1MiB: --snoop-bytes requires
run jacobi --station-cache-bytes 1MiB: --station-cache-bytes --model
run --station-cache-bytes 1MiB ./a: --station-cache-bytes executables
run --message-logging ./a: --message-logging built-in
run --block-size 8KiB ./a: --block-size built-in
run --stations 100 ./a: --stations 100 64
run jacobi --stations 65: --stations 65 64
run bank --station-checkpoints induced: --station-checkpoints --coherence
page-server --dir x --station-checkpoints independent: --station-checkpoints --coherence
run bank --coherence invalidate --durability durable: --coherence --durability
run bank --coherence invalidate --checkpoint log: --coherence --checkpoint
run bank --coherence invalidate --page-servers 3: --coherence --page-servers
run bank --page-servers 3 --checkpoint blocking: --page-servers --checkpoint
run bank --page-servers 3 --listen unix:x: --page-servers --listen
run bank --election-timeout 1s: --election-timeout --page-servers
run bank --backup-keep 2: --backup-keep --backup-to";

#[test]
fn unsupported_combinations_are_usage_errors_that_name_both_options() {
    for row in REJECTED.lines() {
        let (line, words) = row.rsplit_once(": ").unwrap();
        fails(line, 2, &words.split(' ').collect::<Vec<_>>());
    }
}

#[test]
fn team_checkpoints_adapt_to_the_model_and_follow_their_own_interval() {
    let transactional = "--model transactional --checkpoint log --checkpoint-interval 1MiB";
    // The run would not wait for a non-blocking checkpoint.
    let own_interval =
        "--checkpoint blocking --checkpoint-interval 1TiB --team-checkpoint-interval 1ms";
    for (options, has_checkpoints) in [(transactional, false), (own_interval, true)] {
        let line = format!("run jacobi --side 64 --iterations 150 --json {options}");
        let run = verified(&line);
        assert_eq!(run["facts"]["checkpoints"] != 0, has_checkpoints, "{run}");
    }
}
