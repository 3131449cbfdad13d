//! Decides how a step runs, from the options of `srun`, its environment and the site's defaults.
//! This module performs no I/O.

use std::ffi::OsString;
use std::num::NonZeroUsize;
use std::path::PathBuf;

use crate::Unsupported;
use crate::environment::Environment;
use crate::file_pattern::{self, Fields};
use crate::options::Options;
use crate::site::SiteDefaults;

type Result<T> = std::result::Result<T, Unsupported>;

/// An allocation that consists of this host alone.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Allocation {
    pub(crate) job_id: String,
    pub(crate) node: String,
    pub(crate) cpus: usize,
    /// `None` if Slurm does not limit the memory.
    memory_mib: Option<usize>,
}

impl Allocation {
    /// Finds the allocation in `environment`. Fails unless its only node is the host `host_name`.
    pub(crate) fn find(environment: &Environment, host_name: &str) -> Result<Self> {
        let refusal = |reason: &str| Unsupported(reason.to_owned());
        let (Some(job_id), Some(nodes)) = (
            environment.get("SLURM_JOB_ID"),
            environment.get("SLURM_JOB_NODELIST"),
        ) else {
            return Err(refusal("it has no allocation (SLURM_JOB_ID)"));
        };
        // For several nodes, this is a list such as "8(x2),4".
        let cpus: Option<NonZeroUsize> = environment.number("SLURM_JOB_CPUS_PER_NODE");
        let (Some(cpus), Some(1)) = (cpus, environment.number("SLURM_JOB_NUM_NODES")) else {
            return Err(refusal("its allocation has several nodes"));
        };
        let is_this_host = environment.get("SLURMD_NODENAME") == Some(nodes)
            || host_name.split('.').next() == nodes.split('.').next();
        if !is_this_host {
            return Err(refusal("its allocation is on another host"));
        }

        let per_cpu = environment.number::<usize>("SLURM_MEM_PER_CPU");
        let memory_mib = environment.number("SLURM_MEM_PER_NODE");
        let memory_mib = memory_mib.or(per_cpu.map(|it| it * cpus.get()));
        Ok(Self {
            job_id: job_id.to_owned(),
            node: nodes.to_owned(),
            cpus: cpus.get(),
            memory_mib: memory_mib.filter(|it| *it > 0),
        })
    }

    /// Returns the number of CPUs whose proportional share of the memory is `mebibytes`.
    fn cpus_for_memory(&self, mebibytes: usize) -> usize {
        let share = |total| mebibytes.saturating_mul(self.cpus).div_ceil(total);
        self.memory_mib.map_or(0, share)
    }
}

/// The interface through which the tasks of an MPI program find each other.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ProcessManager {
    None,
    /// PMI-1 and PMI-2, which Slurm both calls `pmi2`.
    Pmi,
    Pmix,
}

/// The part of the allocation that a step uses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Resources {
    pub(crate) tasks: usize,
    /// Number of CPUs on which the tasks run.
    pub(crate) cpus: usize,
    /// Number of CPUs that no other step may use meanwhile. This is zero for an overlapping step,
    /// and exceeds `cpus` for a step that needs more than their share of the memory.
    pub(crate) reserved_cpus: usize,
    /// Number of CPUs to which each task is bound, or `None` if the tasks share all `cpus`.
    pub(crate) cpus_per_task: Option<usize>,
}

/// Where the tasks' standard input comes from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Input {
    Nothing,
    /// Each task gets a copy of the standard input of `srun`.
    AllTasks,
    /// Only the task with this rank gets it.
    Task(usize),
}

/// Where an output stream of a task goes.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Destination {
    Stdout,
    Stderr,
    File(PathBuf),
}

/// How the tasks' output is written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Format {
    Unbuffered,
    /// In whole lines, so that those of different tasks do not mix.
    Lines,
    /// In whole lines, each preceded by its task's rank.
    LabeledLines,
}

/// Everything that is needed to run a step.
#[derive(Debug)]
pub(crate) struct Plan {
    pub(crate) allocation: Allocation,
    pub(crate) step_id: u32,
    pub(crate) command: Vec<OsString>,
    pub(crate) directory: Option<PathBuf>,
    pub(crate) resources: Resources,
    pub(crate) process_manager: ProcessManager,
    /// Whether the failure of one task ends the others.
    pub(crate) kills_on_bad_exit: bool,
    pub(crate) input: Input,
    /// For each task, the destinations of its standard output and standard error.
    pub(crate) outputs: Vec<[Destination; 2]>,
    pub(crate) appends_to_files: bool,
    pub(crate) format: Format,
    /// The variables that all tasks get in addition to the environment of `srun`.
    pub(crate) variables: Vec<(String, String)>,
}

/// The sources of a [`Plan`].
pub(crate) struct Request<'a> {
    pub(crate) options: &'a Options,
    pub(crate) environment: &'a Environment,
    pub(crate) allocation: &'a Allocation,
    pub(crate) site: &'a SiteDefaults,
    pub(crate) step_id: u32,
}

impl Request<'_> {
    /// Decides how the step runs. A request that Slurm would reject also fails here, so that the
    /// real `srun` reports the error.
    pub(crate) fn plan(&self) -> Result<Plan> {
        let Self { options, site, .. } = *self;
        self.check_same_allocation()?;
        let resources = self.resources()?;
        let kill_option = options.kill_on_bad_exit;
        let kill_option = kill_option.or(self.environment.number("SLURM_KILL_BAD_EXIT"));
        let open_mode = options.open_mode.as_deref();
        let open_mode = open_mode.or(self.environment.get("SLURM_OPEN_MODE"));
        let outputs = (0..resources.tasks).map(|rank| self.outputs(rank));

        let mut variables = self.exported_variables()?;
        variables.extend(self.step_variables(resources));
        Ok(Plan {
            allocation: self.allocation.clone(),
            step_id: self.step_id,
            command: options.command.clone(),
            directory: options.chdir.clone(),
            resources,
            process_manager: self.process_manager(resources.tasks)?,
            kills_on_bad_exit: kill_option.map_or(site.kills_on_bad_exit, |it| it != 0),
            input: self.input(resources.tasks)?,
            outputs: outputs.collect::<Result<_>>()?,
            appends_to_files: open_mode.map_or(site.appends_to_files, |it| it.starts_with('a')),
            format: self.format(),
            variables,
        })
    }

    fn check_same_allocation(&self) -> Result<()> {
        let Allocation { job_id, node, .. } = self.allocation;
        let differs = |option: &Option<String>, own| option.as_ref().is_some_and(|it| it != own);
        if differs(&self.options.jobid, job_id) || differs(&self.options.nodelist, node) {
            return Err(Unsupported("it names another job or node".to_owned()));
        }
        // A colon separates the components of a heterogeneous step.
        if self.options.command.iter().any(|it| it == ":") {
            return Err(Unsupported::feature("heterogeneous steps"));
        }
        Ok(())
    }

    /// Returns the `--cpus-per-task` of the step itself, or else that of the allocation.
    fn requested_cpus_per_task(&self) -> Option<usize> {
        let variable = |name| self.environment.number(name);
        let inherited = variable("SRUN_CPUS_PER_TASK").or(variable("SLURM_CPUS_PER_TASK"));
        let requested = self.options.cpus_per_task.or(inherited);
        requested.map(NonZeroUsize::get)
    }

    /// Returns the number of tasks. Fails if it depends on the version of Slurm.
    fn task_count(&self) -> Result<usize> {
        let ambiguous = Unsupported("its number of tasks is unclear without --ntasks".to_owned());
        let variable = |name| self.environment.number(name);
        let inherited = variable("SLURM_NTASKS").or(variable("SLURM_NTASKS_PER_NODE"));
        match (self.options.ntasks, self.options.ntasks_per_node, inherited) {
            (None, Some(per_node), Some(inherited)) if per_node != inherited => Err(ambiguous),
            (Some(count), ..) | (_, Some(count), _) | (.., Some(count)) => Ok(count.get()),
            // Some versions start as many tasks as fit into the allocation.
            (None, None, None) => match self.requested_cpus_per_task() {
                Some(cpus) if self.allocation.cpus / cpus > 1 => Err(ambiguous),
                _ => Ok(1),
            },
        }
    }

    fn resources(&self) -> Result<Resources> {
        let Self { options, .. } = *self;
        let is_set = |option: bool, variable| option || self.environment.is_enabled(variable);
        let too_large = || Unsupported("it requests more than its allocation has".to_owned());
        let available = self.allocation.cpus;

        let tasks = self.task_count()?;
        let requested = self.requested_cpus_per_task();
        let needed = tasks.saturating_mul(requested.unwrap_or(1));
        if needed > available && !is_set(options.overcommit, "SLURM_OVERCOMMIT") {
            return Err(too_large());
        }
        // Unless a step asks for its exact needs, it gets the whole allocation.
        let is_exact = is_set(options.exact, "SLURM_EXACT")
            || is_set(options.cpus_per_task.is_some(), "SRUN_CPUS_PER_TASK");
        let cpus = if is_exact && !options.whole {
            needed.min(available)
        } else {
            available
        };

        let memory_mib = options.mem_per_cpu.map(|it| it.saturating_mul(cpus));
        let memory_mib = options.mem.or(memory_mib).unwrap_or(0);
        let reserved_cpus = cpus.max(self.allocation.cpus_for_memory(memory_mib));
        if reserved_cpus > available {
            return Err(too_large());
        }
        let may_overlap = is_set(options.overlap, "SLURM_OVERLAP");

        let binding = options.cpu_bind.as_deref();
        let binding = binding.or(self.environment.get("SLURM_CPU_BIND"));
        let cpus_per_task = match binding {
            Some("none" | "no") => None,
            _ if needed > cpus => None,
            _ if cpus % tasks == 0 => Some(cpus / tasks),
            _ => requested,
        };
        Ok(Resources {
            tasks,
            cpus,
            reserved_cpus: if may_overlap { 0 } else { reserved_cpus },
            cpus_per_task,
        })
    }

    /// Chooses the same interface as Slurm. Without it, each task of an MPI program would compute
    /// alone, as if it were the only one.
    fn process_manager(&self, tasks: usize) -> Result<ProcessManager> {
        let name = self.options.mpi.as_deref();
        let name = name.or(self.environment.get("SLURM_MPI_TYPE"));
        match name.or(self.site.mpi.as_deref()) {
            Some("none") => Ok(ProcessManager::None),
            Some("pmi2") => Ok(ProcessManager::Pmi),
            Some(name) if name.starts_with("pmix") => Ok(ProcessManager::Pmix),
            _ if tasks == 1 => Ok(ProcessManager::None),
            Some(name) => Err(Unsupported::feature(format_args!("--mpi={name}"))),
            None => Err(Unsupported(
                "it lacks --mpi, and scontrol does not show the default".to_owned(),
            )),
        }
    }

    fn input(&self, tasks: usize) -> Result<Input> {
        match self.options.input.as_deref() {
            None | Some("all") => Ok(Input::AllTasks),
            Some("none" | "/dev/null") => Ok(Input::Nothing),
            Some(text) => match text.parse() {
                Ok(rank) if rank < tasks => Ok(Input::Task(rank)),
                _ => Err(Unsupported::feature("--input with a file; use '<' instead")),
            },
        }
    }

    /// Returns the destinations of the standard output and standard error of task `rank`.
    fn outputs(&self, rank: usize) -> Result<[Destination; 2]> {
        let Options { output, error, .. } = self.options;
        let stdout = self.destination(output.as_deref(), Destination::Stdout, rank)?;
        let error_pattern = error.as_deref().or(output.as_deref());
        let stderr = self.destination(error_pattern, Destination::Stderr, rank)?;
        Ok([stdout, stderr])
    }

    fn destination(
        &self,
        pattern: Option<&str>,
        default: Destination,
        rank: usize,
    ) -> Result<Destination> {
        let pattern = match pattern {
            None | Some("all") => return Ok(default),
            Some("none") => "/dev/null",
            Some(pattern) => pattern,
        };
        let variable = |name| self.environment.get(name);
        let job_name = self.options.job_name.as_deref();
        let fields = Fields {
            job_id: &self.allocation.job_id,
            job_name: job_name.or(variable("SLURM_JOB_NAME")).unwrap_or_default(),
            user: variable("SLURM_JOB_USER").unwrap_or_default(),
            node: &self.allocation.node,
            array: variable("SLURM_ARRAY_JOB_ID").zip(variable("SLURM_ARRAY_TASK_ID")),
            step_id: self.step_id,
            rank,
        };
        // Whether `--chdir` applies to a file depends on which part of Slurm opens it.
        let is_ambiguous = self.options.chdir.is_some() && !pattern.starts_with('/');
        match file_pattern::expand(pattern, fields) {
            Some(name) if !is_ambiguous => Ok(Destination::File(name.into())),
            _ => Err(Unsupported::feature(format_args!("the output {pattern}"))),
        }
    }

    fn format(&self) -> Format {
        if self.options.label || self.environment.is_enabled("SLURM_LABELIO") {
            Format::LabeledLines
        } else if self.options.unbuffered || self.environment.is_enabled("SLURM_UNBUFFEREDIO") {
            Format::Unbuffered
        } else {
            Format::Lines
        }
    }

    /// Returns the assignments in `--export=ALL,NAME=VALUE`. Fails if variables must be withheld.
    fn exported_variables(&self) -> Result<Vec<(String, String)>> {
        let variable = |name| self.environment.get(name);
        let inherited = variable("SRUN_EXPORT_ENV").or(variable("SLURM_EXPORT_ENV"));
        let list = self.options.export.as_deref().or(inherited);
        let mut entries = list.unwrap_or("ALL").split(',');
        let exports_all = entries
            .next()
            .is_some_and(|it| it.eq_ignore_ascii_case("ALL"));
        if !exports_all || list.is_some_and(|it| it.contains(['"', '\''])) {
            return Err(Unsupported::feature(
                "this value of --export or SLURM_EXPORT_ENV; use --export=ALL",
            ));
        }
        let assignments = entries.filter_map(|entry| entry.split_once('='));
        Ok(assignments.map(|it| (it.0.into(), it.1.into())).collect())
    }

    /// Returns the variables with which Slurm describes a step to all its tasks.
    fn step_variables(&self, resources: Resources) -> Vec<(String, String)> {
        let tasks = resources.tasks.to_string();
        let ranks = Vec::from_iter((0..resources.tasks).map(|it| it.to_string()));
        let mut variables = vec![
            ("SLURM_STEP_ID", self.step_id.to_string()),
            ("SLURM_STEPID", self.step_id.to_string()),
            ("SLURM_NTASKS", tasks.clone()),
            ("SLURM_NPROCS", tasks.clone()),
            ("SLURM_TASKS_PER_NODE", tasks.clone()),
            ("SLURM_STEP_NUM_TASKS", tasks.clone()),
            ("SLURM_STEP_TASKS_PER_NODE", tasks),
            ("SLURM_GTIDS", ranks.join(",")),
            ("SLURM_CPUS_ON_NODE", resources.cpus.to_string()),
            ("SLURM_STEP_NUM_NODES", "1".to_owned()),
            ("SLURM_NODEID", "0".to_owned()),
            ("SLURM_STEP_NODELIST", self.allocation.node.clone()),
            ("SLURMD_NODENAME", self.allocation.node.clone()),
            // Programs use this as an address at which their tasks can meet.
            ("SLURM_LAUNCH_NODE_IPADDR", "127.0.0.1".to_owned()),
        ];
        if let Some(cpus) = self.options.cpus_per_task {
            variables.push(("SLURM_CPUS_PER_TASK", cpus.to_string()));
        }
        if let Some(name) = &self.options.job_name {
            variables.push(("SLURM_JOB_NAME", name.clone()));
        }
        variables
            .into_iter()
            .map(|it| (it.0.into(), it.1))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ALLOCATION: &str = "SLURM_JOB_ID=7 SLURM_JOB_NODELIST=node SLURM_JOB_NUM_NODES=1 \
                              SLURM_JOB_CPUS_PER_NODE=8 SLURM_MEM_PER_NODE=8192";

    /// Plans the step `line` in an allocation of 8 CPUs and 8 GiB, with further `variables`.
    fn plan(variables: &str, line: &str) -> Result<Plan> {
        let environment = Environment::parse(&format!("{ALLOCATION} {variables}"));
        environment.check_supported()?;
        let site = SiteDefaults {
            mpi: Some("pmi2".to_owned()),
            ..SiteDefaults::default()
        };
        let request = Request {
            options: &Options::parse(&Vec::from_iter(line.split(' ').map(OsString::from)))?,
            allocation: &Allocation::find(&environment, "node.example.org")?,
            environment: &environment,
            site: &site,
            step_id: 1,
        };
        request.plan()
    }

    #[test]
    fn a_step_gets_the_resources_that_slurm_would_give_it() {
        // The tasks, their CPUs, the reserved CPUs, and the CPUs of each task.
        for (variables, line, expected) in [
            ("", "a", (1, 8, 8, Some(8))),
            ("SLURM_NTASKS=4", "a", (4, 8, 8, Some(2))),
            ("SLURM_NTASKS=4", "-n 3 a", (3, 8, 8, None)),
            (
                "SLURM_NTASKS=4",
                "-N1 -n1 --exclusive a",
                (1, 1, 1, Some(1)),
            ),
            ("SLURM_CPUS_PER_TASK=8", "a", (1, 8, 8, Some(8))),
            ("SLURM_CPUS_PER_TASK=2", "-n1 --exact a", (1, 2, 2, Some(2))),
            ("SLURM_CPUS_PER_TASK=2", "-n3 a", (3, 8, 8, Some(2))),
            ("", "-n2 -c3 --cpu-bind=none a", (2, 6, 6, None)),
            ("", "-n1 -c1 --mem=4G a", (1, 1, 4, Some(1))),
            ("", "-n1 --overlap a", (1, 8, 0, Some(8))),
            ("", "-n9 -O a", (9, 8, 8, None)),
        ] {
            let it = plan(variables, line).unwrap().resources;
            let found = (it.tasks, it.cpus, it.reserved_cpus, it.cpus_per_task);
            assert_eq!(found, expected, "{variables} {line}");
        }
    }

    #[test]
    fn the_programs_arguments_are_not_taken_for_options() {
        let plan = plan("", "-n 2 -K1 -l a -n 5 --help -K0 -- b").unwrap();
        assert_eq!(plan.command, ["a", "-n", "5", "--help", "-K0", "--", "b"]);
        assert_eq!(plan.resources.tasks, 2);
        assert!(plan.kills_on_bad_exit);
        assert_eq!(plan.process_manager, ProcessManager::Pmi);
    }

    #[test]
    fn any_other_step_is_left_to_slurm() {
        for (variables, line, reason) in [
            ("", "--gres=gpu:1 a", "its option --gres"),
            ("", "--time 5 a", "its option --time"),
            ("", "-N2 a", "its value of --nodes"),
            ("", "--cpu-bind=map_cpu:1 a", "its value of --cpu-bind"),
            ("", "-n9 a", "more than its allocation"),
            ("", "--mem=9G a", "more than its allocation"),
            ("", "-c2 a", "unclear without --ntasks"),
            ("", "-n2 --mpi=cray_shasta a", "--mpi=cray_shasta"),
            ("", "-w other a", "another job or node"),
            ("", "-n1 a : -n1 b", "heterogeneous"),
            ("", "-D /tmp -o out a", "the output out"),
            ("SLURM_EXPORT_ENV=NONE", "a", "use --export=ALL"),
            ("SLURM_JOB_GPUS=0", "a", "SLURM_JOB_GPUS"),
            ("SLURM_JOB_NUM_NODES=2", "a", "several nodes"),
            ("SLURM_JOB_NODELIST=other", "a", "another host"),
        ] {
            let Unsupported(found) = plan(variables, line).unwrap_err();
            assert!(found.contains(reason), "{variables} {line}: {found}");
        }
    }
}
