//! How checkpoints and resumes scale with a job's history, memory and processes. `resume.c`
//! documents the workload.

use std::cmp::Reverse;
use std::fs;
use std::process::Command;

use anyhow::{Context as _, Result, bail, ensure};
use rustix::process::Signal;

use super::usage::{is_plurix, values_of};
use super::{Run, Workload, process_tree, time_of_day};
use crate::disk::{self, list_files};
use crate::machine::pss_bytes;
use crate::measurement::{Measurement, Target, format_number, median};
use crate::timing::{Plan, repeat};

const OPTIONS: &str = "--dir job --checkpoint-interval 1h";

/// A job that runs the workload.
struct Job {
    workload: Workload,
    run: Run,
    /// The number of the workload's next step.
    step: u32,
}

/// The milliseconds from the start of `plurix resume`.
struct Resume {
    until_running: f64,
    until_touched: f64,
}

impl Job {
    /// Starts `processes` with `mebibytes` each, and takes their first checkpoint.
    fn start(mebibytes: u64, processes: u64) -> Result<Self> {
        let workload = Workload::compile_source(include_str!("resume.c"), "-Wall")?;
        let run = workload.start_ready(Some(OPTIONS), &format!("{mebibytes} {processes}"))?;
        let job = Self {
            workload,
            run,
            step: 0,
        };
        job.checkpoint()?;
        Ok(job)
    }

    fn plurix(&self, subcommand: &str) -> Command {
        let mut command = Command::new(&self.workload.plurix);
        command.args([subcommand, "job"]);
        command.current_dir(&self.workload.directory);
        command
    }

    fn checkpoint(&self) -> Result<()> {
        let output = self.plurix("checkpoint").output()?;
        let errors = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "no checkpoint: {errors}");
        Ok(())
    }

    fn request(&mut self, kind: &str) -> Result<()> {
        let name = format!("{kind}-{}", self.step);
        self.step += 1;
        Ok(fs::write(self.workload.directory.path().join(name), "")?)
    }

    /// Changes some pages. Returns the longest standstill since the previous step in milliseconds.
    fn change(&mut self) -> Result<f64> {
        self.request("change")?;
        let mut longest = 0.0_f64;
        for message in self.run.messages.by_ref() {
            match message?.as_str() {
                "changed" => return Ok(longest * 1e3),
                other => longest = longest.max(values_of("gap ", other).iter().sum()),
            }
        }
        bail!("the workload has ended")
    }

    /// Stops the job, removes its checkpoints from the page cache, and resumes it.
    fn stop_and_resume(&mut self) -> Result<Resume> {
        self.run.signal(Signal::TERM)?;
        self.run.messages.by_ref().for_each(drop);
        self.run.wait_for_final_checkpoint()?;
        disk::drop_from_page_cache(&self.workload.directory.path().join("job"))?;
        self.request("touch")?;
        let start = time_of_day()?;
        self.run = Run::start(&mut self.plurix("resume"))?;
        let mut until = |word| {
            let time = self.run.next(word).context("the job was not resumed")?[0];
            Ok::<_, anyhow::Error>((time - start) * 1e3)
        };
        let resume = Resume {
            until_running: until("running")?,
            until_touched: until("touched")?,
        };
        let is_intact = self.run.next("verified") == Some(vec![1.0]);
        ensure!(is_intact, "the data has changed");
        Ok(resume)
    }

    /// Returns the milliseconds to read `bytes` of the first checkpoint into fresh memory.
    fn read_natively(&self, bytes: u64) -> Result<f64> {
        let mut shards = list_files(&self.workload.directory.path().join("job/shards"))?;
        let size = |path: &std::path::PathBuf| path.metadata().map_or(0, |it| it.len());
        // The first checkpoint has the largest shards, one for each thread that has uploaded it.
        shards.sort_by_key(|path| Reverse(size(path)));
        Ok(disk::time_read_into_memory(&shards, bytes)? * 1e3)
    }
}

/// Measures a resume from many incremental checkpoints, each of which has scattered pages.
pub(crate) fn incremental(plan: &Plan) -> Result<Vec<Measurement>> {
    let (mebibytes, checkpoints) = plan.scale.choose((32, 3), (4096, 50), (4096, 50));
    let mut job = Job::start(mebibytes, 1)?;
    for _ in 0..checkpoints {
        job.change()?;
        job.checkpoint()?;
    }
    let rounds = repeat(plan.required_pairs, || {
        let time = job.stop_and_resume()?.until_touched;
        Ok((time, job.read_natively(mebibytes << 20)?))
    })?;
    let description = format!(
        "`plurix resume` until all of {mebibytes} MiB has been touched, after {checkpoints} \
         checkpoints of a random 1% each"
    );
    let baseline = "O_DIRECT reads of 1 MiB into fresh memory, same size";
    Ok(vec![
        Measurement::with_baseline("executable-resume", description, "ms", baseline, &rounds)
            .requirement(Target::RatioAtMost(1.5))
            .goal(Target::RatioAtMost(1.1)),
    ])
}

/// Measures one process with increasing amounts of memory.
pub(crate) fn scale_memory(plan: &Plan) -> Result<Vec<Measurement>> {
    let unit = plan.scale.choose(4, 1024, 1024);
    let measure = |factor: u64| measure_size(factor * unit, 1, plan.program_pairs);
    [1, 4, 16].into_iter().map(measure).collect()
}

/// Measures increasing numbers of small processes.
pub(crate) fn scale_processes(plan: &Plan) -> Result<Vec<Measurement>> {
    let counts = plan
        .scale
        .choose([2, 3, 4], [10, 100, 1000], [10, 100, 1000]);
    let measure = |count| measure_size(1, count, plan.program_pairs);
    counts.into_iter().map(measure).collect()
}

/// Measures the pause, the memory and the time to resume of `processes` with `mebibytes` each.
fn measure_size(mebibytes: u64, processes: u64, rounds: usize) -> Result<Measurement> {
    let mut job = Job::start(mebibytes, processes)?;
    job.change()?;
    let pauses = repeat(rounds, || job.checkpoint().and_then(|()| job.change()))?;
    let mut own_processes = process_tree(job.run.child.id());
    own_processes.retain(|pid| is_plurix(*pid));
    let own_mb = pss_bytes(&own_processes) as f64 / 1e6;
    let resumes = repeat(rounds, || job.stop_and_resume())?;

    let name = format!("executable-scaling-{processes}x{mebibytes}");
    let description = format!(
        "`plurix resume` until all memory has been touched, {processes} × {mebibytes} MiB; the job \
         runs after {} ms; a checkpoint pauses it for {} ms, and Plurix has {} MB",
        format_number(median(resumes.iter().map(|it| it.until_running))),
        format_number(median(pauses)),
        format_number(own_mb),
    );
    let times = resumes.iter().map(|it| it.until_touched).collect();
    Ok(Measurement::new(name, description, "ms", times))
}
