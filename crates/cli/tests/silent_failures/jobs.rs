//! A submitted stencil on two hosts.

use std::fs;

use super::cluster::{Cluster, Outage, wait_for, wait_until};
use crate::common::job::{stencil, stencil_output};
use crate::common::{Member, concurrently, json_of, write_file};

const STEPS: u64 = 1500;

/// A job that has taken a checkpoint, and runs slowly until the test lets it finish.
struct Job {
    cluster: Cluster,
    /// `plurix cluster logs --follow`, which runs through all faults.
    follower: Member,
}

impl Job {
    fn start(servers: usize) -> Option<Self> {
        let cluster = Cluster::start(servers)?;
        let dir = cluster.network.dir();
        write_file(dir, "slow", b"");
        // On a slow disk, the automatic interval would leave too few checkpoints in the job.
        let options = "--json --workers 2 --checkpoint-interval 1s";
        let arguments = format!("{options} {}", stencil(dir, STEPS, 50));
        json_of(cluster.client("submit", &arguments));
        let number = &cluster.query("jobs")[0]["number"];
        let follower = Member::spawn(cluster.client("logs", &format!("{number} --follow")));
        let job = Self { cluster, follower };
        job.wait_for_checkpoints();
        for host in job.cluster.workers() {
            let processes = job.cluster.network.host(host).processes();
            assert_eq!(processes.len(), 2, "a station and one worker on each host");
        }
        write_file(job.cluster.network.dir(), "checkpointed", b"");
        Some(job)
    }

    /// Waits for a checkpoint that began after this call.
    #[track_caller]
    fn wait_for_checkpoints(&self) {
        let count = || {
            let job = &self.cluster.query("jobs")[0];
            assert_eq!(job["state"], "running", "{job}");
            let overview = self.cluster.query("top --once");
            overview["teams"][0]["stations"][0]["total"]["checkpoints"].as_u64()
        };
        // The count starts from zero when the team re-forms. Wait for two increases, because the
        // next checkpoint that is counted may have begun before this call.
        let mut latest = count();
        for _ in 0..2 {
            wait_until("a checkpoint", || {
                let before = std::mem::replace(&mut latest, count());
                latest > before.max(Some(0))
            });
        }
    }

    /// Lets the job run at full speed, and checks its exit code and that all output appears once.
    fn finish(self) {
        let cluster = &self.cluster;
        fs::remove_file(cluster.network.dir().join("slow")).unwrap();
        let mut phases = None;
        // Wait for progress repeatedly, so that the timeout does not limit the whole job.
        while wait_for("progress of the job", || {
            let job = &cluster.query("jobs")[0];
            let is_running = job["state"] == "running";
            assert!(is_running || job["exit_code"] == 0, "{job}");
            let before = std::mem::replace(&mut phases, job["checkpoints"].as_u64());
            (!is_running || before != phases).then_some(is_running)
        }) {}
        assert_eq!(self.follower.wait_with_output().0, stencil_output(STEPS));
    }
}

#[test]
#[ignore = "slow"]
fn slow_a_job_resumes_after_a_workers_host_crashes() {
    concurrently([(0, false), (1, true)], |(victim, has_spare)| {
        let Some(mut job) = Job::start(1) else { return };
        if has_spare {
            job.cluster.start_spare();
        }
        job.cluster.network.crash(job.cluster.workers()[victim]);
        job.wait_for_checkpoints();
        job.finish();
    });
}

#[test]
#[ignore = "slow"]
fn slow_checkpoints_continue_after_the_leaders_host_crashes() {
    let Some(job) = Job::start(3) else { return };
    let members = job.cluster.members();
    job.cluster.network.crash(job.cluster.leader());
    job.wait_for_checkpoints();
    assert_eq!(job.cluster.members(), members, "no worker was restarted");
    job.finish();
}

#[test]
#[ignore = "slow"]
fn slow_one_of_two_hosts_that_cannot_reach_each_other_is_excluded() {
    concurrently(["both directions", "one direction"], |blocked| {
        let Some(job) = Job::start(1) else { return };
        let (cluster, [one, other]) = (&job.cluster, job.cluster.workers());
        match blocked {
            "both directions" => cluster.network.partition(one, other),
            _ => cluster.network.block(one, other),
        }
        job.wait_for_checkpoints();
        let ips = [one, other].map(|host| &cluster.network.host(host).ip);
        let logs = cluster.log(one) + &cluster.log(other);
        let names_both = |line: &str| ips.iter().all(|ip| line.contains(*ip));
        assert!(logs.lines().any(names_both), "{logs}");
        job.finish();
    });
}

#[test]
#[ignore = "slow"]
fn slow_a_host_that_returns_is_fenced_from_a_job() {
    let cases = [(Outage::Pause, 0), (Outage::Partition, 1)];
    concurrently(cases, |(outage, victim)| {
        let Some(job) = Job::start(1) else { return };
        let victim = job.cluster.workers()[victim];
        job.cluster.begin_outage(outage, victim);
        job.cluster.wait_for_removal(victim);
        job.wait_for_checkpoints();
        job.cluster.end_outage(outage, victim);
        wait_until("the exit of the fenced worker", || {
            job.cluster.network.host(victim).processes().len() == 1
        });
        job.wait_for_checkpoints();
        job.finish();
    });
}

#[test]
#[ignore = "slow"]
fn slow_a_suspended_job_continues_without_recovery() {
    concurrently([1, 3], |servers| {
        let Some(job) = Job::start(servers) else {
            return;
        };
        let members = job.cluster.members();
        job.cluster.suspend();
        job.wait_for_checkpoints();
        assert_eq!(job.cluster.members(), members, "no worker was restarted");
        job.finish();
    });
}
