//! Renders an animation on the GPUs of a team: `plurix run --stations 2 gpu-render --out frames`.

use clap::Parser as _;
use plurix_gpu_examples::render::{Arguments, Render};

fn main() -> anyhow::Result<()> {
    let done = plurix::team::launch(Render::new(Arguments::parse())?)?;
    done.program.write_output(&done)
}
