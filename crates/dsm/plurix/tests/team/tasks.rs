//! Teams whose stations are tasks, as in `plurix demo`.

use std::time::{Duration, Instant};

use plurix::task::{Done, Task, TaskContext};
use plurix::team::{Consistency, Phase, TeamOptions};
use plurix::{Cluster, ErrorKind, Result};

use crate::{no_regions, program};

const STATIONS: u16 = 3;
const JOIN_TIMEOUT: Duration = Duration::from_secs(60);

#[plurix::plain]
struct Role {
    /// Index into [`Consistency::ALL`].
    model: u64,
    /// Nonzero if the task fails instead of joining the team.
    fails: u64,
}

/// Runs one station of a team.
struct Member;

impl Task for Member {
    const NAME: &'static str = "member";
    type Argument = Role;
    type Output = ();

    fn run(mut context: TaskContext<'_, Self>, role: Role) -> Result<Done<Self>> {
        if role.fails != 0 {
            return context.complete(|tx| Err(tx.abort("bad input")));
        }
        let mut team = TeamOptions::new("team").stations(STATIONS);
        team.consistency = Some(Consistency::ALL[role.model as usize]);
        team.join_timeout = JOIN_TIMEOUT;
        let program = program(no_regions, |_, _, _| Ok(Phase::Done(())));
        context.run_team_to(&team, &program, |_, _| Ok(()))?;
        context.complete(|_| Ok(()))
    }
}

/// Spawns `roles`, and runs tasks on all stations until none is left. Returns the result of each
/// station.
fn run_members(cluster: &mut Cluster, roles: &[Role]) -> Vec<Result<()>> {
    let spawned = cluster.stations()[0].transaction(|tx| {
        for role in roles {
            tx.spawn::<Member>(*role)?;
        }
        Ok(())
    });
    spawned.unwrap();
    std::thread::scope(|scope| {
        let mut threads = Vec::new();
        for station in cluster.stations() {
            station.register::<Member>();
            station.latest().unwrap();
            threads.push(scope.spawn(|| station.wait_all()));
        }
        threads.into_iter().map(|it| it.join().unwrap()).collect()
    })
}

#[test]
fn task_that_fails_before_its_team_forms_ends_the_others_with_its_cause() {
    for model in 0..Consistency::ALL.len() as u64 {
        let mut cluster = Cluster::local(STATIONS.into()).unwrap();
        let start = Instant::now();
        let roles = [0, 0, 1].map(|fails| Role { model, fails });
        for result in run_members(&mut cluster, &roles) {
            let error = result.unwrap_err();
            let ErrorKind::TaskFailed { reason, .. } = error.kind() else {
                panic!("{error}");
            };
            assert_eq!(reason, "the transaction was aborted: bad input");
        }
        assert!(start.elapsed() < JOIN_TIMEOUT);
        let counts = cluster.stations()[0].task_counts().unwrap();
        assert_eq!(counts.failed, u64::from(STATIONS));
    }
}

#[test]
fn earlier_failure_does_not_end_a_team_that_has_enough_tasks() {
    for model in 0..Consistency::ALL.len() as u64 {
        let mut cluster = Cluster::local(STATIONS.into()).unwrap();
        run_members(&mut cluster, &[Role { model, fails: 1 }]);
        run_members(&mut cluster, &[Role { model, fails: 0 }; STATIONS as usize]);
        let counts = cluster.stations()[0].task_counts().unwrap();
        assert_eq!((counts.completed, counts.failed), (STATIONS.into(), 1));
    }
}
