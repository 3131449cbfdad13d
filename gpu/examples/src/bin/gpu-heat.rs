//! Heat diffusion on the GPUs of a team: `plurix run --stations 2 gpu-heat --out heat.png`.

use clap::Parser as _;
use plurix_gpu_examples::heat::Heat;

fn main() -> anyhow::Result<()> {
    let done = plurix::team::launch(Heat::parse())?;
    done.program.write_output(&done)
}
