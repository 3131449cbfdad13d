//! One-line summary of a plan, for the first line of a trace. The second line has the full plan.

use std::fmt;

use super::Plan;

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let team = &self.team;
        if !team.worker_stations.is_empty() {
            let (stations, workers) = (team.stations, team.worker_stations.len());
            let (regions, intervals) = (team.regions.len(), team.intervals);
            write!(f, "a team of {stations} stations and {workers} workers, ")?;
            write!(f, "{regions} regions, {intervals} intervals")?;
            if let stores @ 1.. = team.stores.hosts.len() {
                write!(f, ", {stores} stores, {} replicas", self.leader.replicas)?;
            }
            let features = [
                (team.has_race, "a race"),
                (team.message_logging, "message logging"),
                (team.silent.is_some(), "silent faults"),
            ];
            let mut enabled = features.iter().filter(|(is_enabled, _)| *is_enabled);
            return enabled.try_for_each(|(_, feature)| write!(f, ", with {feature}"));
        }
        let (mix, stations, observers) = (self.mix, self.stations, self.observers);
        write!(f, "{mix:?}, {stations} stations ({observers} observers)")?;
        if let Some(scenario) = self.scenario {
            write!(f, ", {scenario:?}")?;
        }
        write!(f, ", {:?}", self.leader.durability)?;
        if let Some(checkpoint) = &self.leader.checkpoint {
            write!(f, ", {:?} checkpoints", checkpoint.strategy)?;
        }
        match self.library {
            Some(kind) => write!(f, "; library: {kind:?}")?,
            None => write!(f, "; scripts: {:?}", self.workload.scripts)?,
        }
        write!(f, "; faults for {} ms:", self.chaos_duration.as_millis())?;
        for (fault, mean) in &self.faults {
            write!(f, " {} ~{} ms", fault.name(), mean.as_millis())?;
        }
        Ok(())
    }
}
