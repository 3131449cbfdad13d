//! Files that are not as the job has left them. Exchanging a directory simulates another host.

use std::fs;
use std::os::unix::process::CommandExt;
use std::process::Command;

use rustix::process::Signal;

use super::{Outcome, RESTORED, RUN, Run, Sandbox};
use crate::common::{
    all_processes, assert_contains, assert_succeeds, proc_file, require_root, set_mode, wait_until,
};

/// A job whose `TMPDIR` is `node/tmp`, and whose program runs in `directory`.
struct Job {
    sandbox: Sandbox,
    directory: &'static str,
    script: String,
}

impl Job {
    /// Prepares a program that is started with the shell command `line`.
    fn new(source: &str, directory: &'static str, line: &str) -> Self {
        let sandbox = Sandbox::with_program(source, "");
        let top = sandbox.0.display();
        let script = format!(
            "export PATH={top}:$PATH; exec {RUN} -- sh -c 'cd ../{directory} && exec {line}'"
        );
        let job = Self {
            sandbox,
            directory,
            script,
        };
        job.change("mkdir -p ../node/tmp ../next");
        job
    }

    /// Runs a script in the job's directory.
    #[track_caller]
    fn change(&self, script: &str) {
        assert_succeeds(&mut self.sandbox.shell("job", &format!("set -e; {script}")));
    }

    fn run(&self, temporary: &str) -> Run<'_> {
        let temporary = self.sandbox.0.join(temporary);
        let script = format!("export TMPDIR={temporary}; {}", self.script);
        let mut run = self.sandbox.start(&script);
        run.directory = self.sandbox.0.join(self.directory).0;
        run
    }

    /// Runs the program to step 140, with its last checkpoint at step 60.
    fn start_and_kill(&self) {
        let mut run = self.run("node/tmp");
        run.advance();
        self.kill(run);
    }

    fn kill(&self, run: Run<'_>) {
        run.signal(Signal::KILL);
        let variable = format!("STEPS_CONTROL={}", self.sandbox.0.display());
        wait_until("the job's processes to exit", || {
            !all_processes().any(|it| proc_file(it, "environ").contains(&variable))
        });
    }

    #[track_caller]
    fn assert_refuses(&self, text: &str) {
        let before = super::read_tree(&self.sandbox.0.join(self.directory));
        let outcome = self.run("next").finish();
        outcome.assert_fails(1, text);
        assert!(outcome.files == before, "the files were changed");
    }

    #[track_caller]
    fn finish(&self) -> Outcome {
        self.sandbox.release(2);
        let outcome = self.run("next").finish();
        outcome.assert_fails(0, RESTORED);
        outcome
    }

    /// Finishes the job, and compares its files and its last output with those of `script`.
    #[track_caller]
    fn assert_finishes_like(&self, script: &str) -> String {
        let (outcome, mut native) = (self.finish(), self.sandbox.native(script));
        let earlier = native.output.len().saturating_sub(outcome.output.len());
        native.output.drain(..earlier);
        outcome.assert_equals(&native);
        outcome.log
    }
}

/// Returns `false` after reporting a skip.
fn is_root() -> bool {
    require_root("cannot act as two users")
}

#[test]
fn scratch_files_move_to_another_host() {
    let cases = "counter rotate links large resize mapped views publish";
    let job = Job::new("files.c", "node/tmp", &format!("files {cases}"));
    job.start_and_kill();
    job.change("cd ../node; mv tmp first; ln -s ../next tmp; chmod 1777 .");
    job.assert_refuses("not a directory that belongs to you");
    job.change("rm ../node/tmp");
    if is_root() {
        let planted = job.sandbox.0.join("node/tmp");
        fs::create_dir(&planted).unwrap();
        set_mode(&planted, 0o777);
        job.assert_refuses("not a directory that belongs to you");
    }
    job.change("cd ../node; rm -rf tmp; mkdir tmp; echo foreign >tmp/mapped");
    job.assert_refuses("tmp/mapped: another file");
    job.change("rm -r ../node");
    let log = job.assert_finishes_like(&format!("../files {cases}"));
    assert_contains(&log, "are on host");
}

#[test]
fn job_survives_being_copied_and_losing_files_that_it_has_moved_to_scratch_space() {
    let job = Job::new("staging.c", "job", "staging");
    job.start_and_kill();
    job.change("rm -r ../node");
    let mut run = job.run("next");
    run.wait_for_log(RESTORED);
    wait_until("step 139", || job.sandbox.0.join("node/tmp/139").exists());
    job.kill(run);
    job.sandbox.release(2);
    let script = "cd ..; cp -a job copy; rm -r job node; cd copy;".to_owned() + &job.script;
    let outcome = job.sandbox.run(&script);
    outcome.assert_fails(0, RESTORED);
    assert!(!job.sandbox.0.join("job").exists());
}

#[test]
#[ignore = "slow"]
fn slow_old_path_is_only_used_if_it_safely_leads_to_the_job() {
    for (options, line) in [
        ("--", "reader link"),
        ("--always-distribute --stations 2 --", "reader $PWD/input"),
    ] {
        let mut job = Job::new("reader.c", "job", line);
        job.script = job.script.replace("-- ", &format!("{options} "));
        job.change("echo mine >input; ln -s $PWD/input link");
        let mut run = job.run("next");
        run.wait_for_log("point 1");
        run.wait_for_checkpoint();
        job.kill(run);
        let mut run = (job.sandbox).start(&format!("mv ../job ../new; {}", job.script));
        run.wait_for_log(RESTORED);
        job.kill(run);
        job.change("cd ..; rmdir job; cp -a new job; touch 1 2");
        job.script.insert_str(0, "cd ../new; ");
        job.assert_refuses("its name is taken");
        if is_root() {
            fs::create_dir(job.sandbox.0.join("planted")).unwrap();
            std::os::unix::fs::symlink("../new", job.sandbox.0.join("planted/link")).unwrap();
            job.change("cd ..; rm -r job; ln -s planted/link job");
            job.assert_refuses("planted is not yours");
        }
        job.script = job.script.replace("../new;", "../new; rm -r ../job;");
        assert_eq!(job.finish().text(), "mine\n");
    }
}

#[test]
fn staged_files_move_with_the_job_but_others_may_change_them() {
    for (change, text) in [
        ("rm -r ../tmp", "old\n"),
        ("rm -r other; echo new >in/a", "new\n"),
    ] {
        let job = Job::new("reader.c", "job", "reader $TMPDIR/link");
        job.change("cd ../node/tmp; mkdir in other; echo old >in/a; ln -s in/a link");
        job.change("truncate -s 257M ../node/tmp/huge");
        job.start_and_kill();
        job.change(&format!("cd ../node/tmp; {change}"));
        assert_eq!(job.finish().text(), text);
    }
}

#[test]
fn lost_staged_files_stop_a_program_that_uses_them() {
    let mut job = Job::new("reader.c", "job", "reader /dev/null ./next");
    job.change("cd ../node/tmp; mkdir in; seq 1000 | xargs touch; >in/a; truncate -s 257M huge");
    job.start_and_kill();
    // A later checkpoint would contain the script of the previous case.
    job.script = job.script.replace("50ms", "1h");
    job.change("rm -r ../node/tmp/*; mkdir ../node/tmp/in; >next; chmod +x next; >../2");
    for (script, text) in [
        ("#!$(realpath ../node)/tmp/huge", "tmp/huge is missing"),
        ("cat ../node/tmp/in/a", "in/a is missing"),
        ("ls ../node/tmp/in", "tmp/in is incomplete"),
    ] {
        job.change(&format!("echo \"{script}\" >next"));
        job.assert_refuses(text);
    }
    job.script = job.script.replace(" -- ", " --on-conflict keep -- ");
    job.finish();
}

#[test]
fn supplementary_group_is_kept_or_reported_after_a_restore() {
    if !is_root() {
        return;
    }
    // Only a restored job has a user namespace, in which supplementary groups have no id.
    let script = r#"touch a b; chown 4242:5000 a; chown 4242:4242 b
        run() {
            user="setpriv --reuid 4242 --regid 4242 --groups $1"; rm -f ../1 ../held
            job="$user $PLURIX run --dir ../$1 sh -c"
            program="touch ../held; until [ -e ../1 ]; do sleep 0.05; done; $2"
            $job "$program" & until [ -e ../held ]; do sleep 0.05; done
            kill $!; wait; touch ../1; $job "$program"
        }
        run 5000 'chgrp --reference a a && ! chgrp --reference a b' && chgrp 5001 b &&
        run 5000,5001 '! chgrp --reference b a'"#;
    let sandbox = Sandbox::new();
    let mut command = sandbox.shell("job", script);
    command.uid(0);
    let outcome = sandbox.spawn(command).finish();
    outcome.assert_fails(0, "job/b: the program can only assign your primary group");
    outcome.assert_fails(0, "job/a: the program can only assign your primary group");
}

#[test]
fn changes_that_cannot_be_undone_or_ruled_out_are_refused() {
    let job = Job::new("files.c", "job", "files counter 8<huge 9>>$TMPDIR/link");
    job.change("truncate -s 257M ../huge; ln -s ../huge; touch ../log; ln ../log ../node/tmp/link");
    job.start_and_kill();
    job.change("rm ../node/tmp/link");
    job.assert_refuses("tmp/link: it is missing");
    job.change("ln ../log ../node/tmp/link; touch -r huge ../time");
    job.change("echo | dd conv=notrunc bs=1 seek=300000 of=huge; touch -r ../time huge");
    job.change("chmod +x huge");
    job.assert_refuses("huge: its contents");
}

#[test]
#[ignore = "slow"]
fn slow_job_returns_to_a_host_with_stale_scratch_files() {
    let cases = "rotate replace directories large mapped";
    let job = Job::new("files.c", "node/tmp", &format!("files {cases}"));
    job.start_and_kill();
    job.change("mv ../node ../first");
    let mut run = job.run("next");
    run.wait_for_log(RESTORED);
    wait_until("step 125", || run.directory.join("out.125").exists());
    job.kill(run);
    job.change("mv ../node ../second; mv ../first ../node");
    job.assert_finishes_like(&format!("../files {cases}"));
}

#[test]
fn temporary_directory_of_an_earlier_allocation_is_replaced() {
    if !is_root() {
        return;
    }
    let line = "files append scratch large $(mkdir empty)";
    let job = Job::new("files.c", "node/tmp", line);
    let node = job.sandbox.0.join("node");
    assert_succeeds(Command::new("chown").arg("0:0").arg(&*node));
    job.start_and_kill();
    fs::remove_dir_all(node.join("tmp")).unwrap();
    job.finish();
    job.sandbox.native("../files append scratch large");
    job.change("diff -r ../native ../next/plurix-scratch-*");
}

#[test]
#[ignore = "slow"]
fn slow_changed_files_are_refused_until_they_are_put_back() {
    let cases = "counter large rotate append publish";
    let job = Job::new("files.c", "job", &format!("files {cases} 9<input"));
    job.change("seq 300000 >input");
    job.start_and_kill();
    let overwrite = "echo x | dd conv=notrunc bs=1 of=$f";
    let same_time = format!("{overwrite} seek=1000000; touch -r ../saved $f");
    for (name, change) in [
        ("counter", &format!("{overwrite} seek=100")[..]),
        ("input", &same_time),
        ("counter", &format!("{overwrite} seek=50")),
        ("published", overwrite),
        ("out.75", overwrite),
        ("log", ": >$f"),
    ] {
        job.change(&format!("f={name}; cp -p $f ../saved; {change}"));
        job.assert_refuses(&format!("job/{name}:"));
        job.change(&format!("mv ../saved {name}"));
    }
    job.change("touch input out.25");
    job.assert_finishes_like(&format!("seq 300000 >input; ../files {cases}"));
}

#[test]
fn small_open_files_are_recreated_and_finished_ones_may_be_deleted() {
    let job = Job::new("files.c", "job", "files counter mapped rotate");
    job.start_and_kill();
    job.change("rm counter mapped out.25");
    let log = job.assert_finishes_like("../files counter mapped rotate; rm out.25");
    assert_contains(&log, "counter (and 1 other file) is missing");
    assert_contains(&log, "out.25");
}

#[test]
fn another_job_may_roll_back_its_part_of_a_shared_log() {
    let job = Job::new("files.c", "job", "files append");
    let mut run = job.run("next");
    run.wait_for_log("point 1");
    job.change("echo withdrawn >>log");
    let target = run.checkpoints() + 3;
    wait_until("a checkpoint", || run.checkpoints() >= target);
    job.kill(run);
    job.change("truncate -s -10 log; echo other >>log; touch ../1");
    job.assert_finishes_like("../files append; (seq 0 59; echo other; seq 60 199) >log");
}

#[test]
fn older_copy_of_the_heap_is_refused() {
    let job = Job::new("files.c", "job", "files append");
    job.start_and_kill();
    job.change("cp -a ../heap ../older; cp -a ../heap ../oldest");
    let log = job.sandbox.0.join("job/log");
    let modified = || log.metadata().unwrap().modified().unwrap();
    let (before, run) = (modified(), job.run("next"));
    wait_until("step 139 to be repeated", || {
        modified() > before && fs::read(&log).unwrap().ends_with(b"139\n")
    });
    job.kill(run);
    job.change("cd ..; mv heap latest; mv older heap");
    job.assert_refuses("job/log: this is an older copy");
    job.change("cd ..; rm -r heap; mv latest heap");
    job.assert_finishes_like("../files append");
    job.change("cd ..; rm -r heap; mv oldest heap");
    job.assert_refuses("job/log: it has grown");
}

#[test]
#[ignore = "slow"]
fn slow_directory_streams_continue_on_another_file_system() {
    let job = Job::new("listings.c", "job", "listings");
    job.start_and_kill();
    let other = tempfile::tempdir_in("/dev/shm").unwrap();
    set_mode(other.path(), 0o777);
    let other = other.path().display();
    job.change(&format!("mv ../job ../heap {other}"));
    job.sandbox.release(2);
    let script = format!("cd {other}/job; rmdir $OLDPWD; {}", job.script);
    job.sandbox.run(&script).assert_fails(0, RESTORED);
}

#[test]
fn open_system_file_may_differ_between_hosts() {
    if !is_root() {
        return;
    }
    let cache = tempfile::NamedTempFile::new_in("/var/cache").unwrap();
    set_mode(cache.path(), 0o644);
    fs::write(&cache, "first host\n").unwrap();
    let line = format!("reader <{}", cache.path().display());
    let job = Job::new("reader.c", "job", &line);
    job.start_and_kill();
    fs::write(&cache, "second\n").unwrap();
    assert_eq!(job.finish().text(), "first host\n");
}

#[test]
fn checkpoints_and_backups_keep_access_times() {
    let sandbox = Sandbox::new();
    let script = "cd $TMPDIR; echo x | tee new $OLDPWD/new >/dev/null; \
        touch -d @1000 new $OLDPWD/new; cd $OLDPWD; echo ready >&2; \
        until [ -e ../next ]; do sleep 0.02; done; echo y 1<>new; stat -c %X $TMPDIR/new new";
    let setup = "mkdir ../tmp; export TMPDIR=$PWD/../tmp";
    let mut run = sandbox.start(&format!("{setup}; exec {RUN} -- sh -c '{script}'"));
    run.wait_for_log("ready");
    run.wait_for_checkpoint();
    fs::write(sandbox.0.join("next"), "").unwrap();
    run.finish().assert_prints("1000\n1000\n");
}
