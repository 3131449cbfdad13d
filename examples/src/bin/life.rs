//! Conway's Game of Life on a torus: `life [SIDE] [GENERATIONS]`.
//!
//! Run it directly to use the threads of this machine, or as a fault-tolerant job:
//! `plurix run --stations 4 target/release/life 1024 2000`.

use plurix::team::{self, Phase, Program, Region, Setup, Worker};

#[derive(Debug)]
struct Life {
    side: usize,
    generations: u64,
}

impl Program for Life {
    /// Two grids: phase `n` writes generation `n` to grid `n % 2`.
    type Data = [Region<u8>; 2];
    /// The grid that holds the last generation.
    type Output = Region<u8>;

    fn setup(&self, setup: &mut Setup<'_, '_>) -> plurix::Result<Self::Data> {
        let cells = self.side * self.side;
        Ok([setup.region(cells)?, setup.region(cells)?])
    }

    fn phase(
        &self,
        worker: &mut Worker<'_>,
        grids: &Self::Data,
        phase: u64,
    ) -> plurix::Result<Phase<Region<u8>>> {
        let (new, old) = (grids[phase as usize % 2], grids[(phase as usize + 1) % 2]);
        if phase > self.generations {
            return Ok(Phase::Done(old));
        }
        let n = self.side;
        let row = |y: usize| y % n * n..(y % n + 1) * n;
        for y in worker.chunk(n) {
            let mut cells = worker.write(new, row(y))?;
            if phase == 0 {
                (0..n).for_each(|x| cells[x] = u8::from((x * x + 3 * y + x * y) % 7 < 3));
                continue;
            }
            let read = |y| worker.read(old, row(y));
            let rows = [read(y + n - 1)?, read(y)?, read(y + 1)?];
            let column = |x: usize| rows.iter().map(|row| row[x % n]).sum::<u8>();
            for x in 0..n {
                let block = column(x + n - 1) + column(x) + column(x + 1);
                cells[x] = u8::from(block == 3 || block == 4 && rows[1][x] == 1);
            }
        }
        Ok(Phase::Continue)
    }
}

fn main() -> anyhow::Result<()> {
    let argument = |index| std::env::args().nth(index);
    let side = argument(1).map_or(Ok(256), |text| text.parse())?;
    let generations = argument(2).map_or(Ok(200), |text| text.parse())?;
    let done = team::launch(Life { side, generations })?;
    let cells = done.read(done.output)?;
    let alive = cells.iter().filter(|cell| **cell == 1).count();
    println!("{alive} cells are alive after {generations} generations");
    Ok(())
}
