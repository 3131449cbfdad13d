//! Protection against another user of the same host. Both users share a group and have umask 0.

use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};

use crate::common::{
    Member, PLURIX, Scratch, assert_fails, assert_succeeds, port, require_root, set_mode,
};

const OWNER: u32 = 4711;
const OTHER: u32 = 4712;
const BANK: &str = "./plurix demo bank --stations 1 --transfers 10";

/// A working directory that both users can write to.
struct Node(Scratch);

impl Node {
    fn new() -> Option<Self> {
        require_root("changing the user needs root").then_some(())?;
        let dir = Scratch::new();
        set_mode(&dir, 0o777);
        assert_succeeds(Command::new("cp").arg(PLURIX).arg(&*dir));
        Some(Self(dir))
    }

    fn shell(&self, user: u32, script: &str) -> Command {
        let mut command = Command::new("sh");
        command.args(["-ec", &format!("umask 0; {script}")]);
        command.uid(user).gid(OWNER).stdin(Stdio::null());
        command.current_dir(&*self.0).env("TMPDIR", &*self.0);
        command
    }

    #[track_caller]
    fn run(&self, user: u32, script: &str) -> String {
        String::from_utf8(assert_succeeds(&mut self.shell(user, script)).stdout).unwrap()
    }

    #[track_caller]
    fn assert_refused(&self, user: u32, script: &str, reason: &str) {
        assert_fails(&self.shell(user, script).output().unwrap(), 1, &[reason]);
    }
}

#[test]
#[cfg(target_arch = "x86_64")]
fn data_is_private_but_the_program_keeps_its_umask() {
    let Some(node) = Node::new() else { return };
    let script = "mkdir job; ./plurix run --dir job --backup-to backup sh -c umask";
    assert_eq!(node.run(OWNER, script), "0000\n");
    let script = "./plurix restore --from backup --dir restored
        ./plurix run --hosts a,b,c --ssh 'sh -s' --dir hosts --checkpoint-interval 20ms sleep 0.3";
    node.run(OWNER, script);
    let exposed = "find job backup restored hosts -perm /077";
    assert_eq!(node.run(OWNER, exposed), "");
    // A directory that also has the user's own files keeps its mode.
    let script = "mkdir project; touch project/input
        ./plurix run --hosts a --ssh 'sh -s' --dir project true; find project -perm -066";
    assert_eq!(node.run(OWNER, script), "project\nproject/input\n");
}

#[test]
fn directory_that_another_user_may_have_filled_is_refused() {
    let Some(node) = Node::new() else { return };
    let script = format!("mkdir open target; {BANK} --dir own; chmod -R g=u own");
    node.run(OWNER, &script);
    let script = format!("{BANK} --dir left; chmod -R a=u left; cp -r left/* open");
    node.run(OTHER, &script);
    node.run(OTHER, "ln -s target link");
    let on_hosts = format!("{BANK} --hosts a --ssh 'sh -s'");
    for command in [
        BANK,
        &on_hosts,
        "timeout 60 ./plurix cluster page-server --listen unix:s",
    ] {
        for dir in ["left", "open", "link/", "own"] {
            node.assert_refused(OWNER, &format!("{command} --dir {dir}"), "other user");
        }
    }
}

#[test]
fn another_user_can_connect_only_with_a_secret() {
    let Some(node) = Node::new() else { return };
    node.run(OWNER, "umask 027; echo 0123456789abcdef >secret");
    // A client trusts a server of root, so in that case the server's own check is tested.
    for (user, option, refusal) in [
        (OWNER, "", Some("another user")),
        (0, "", Some("secret")),
        (OWNER, "--secret-file secret", None),
    ] {
        let listen = "--listen unix:socket --listen 127.0.0.1:0";
        let script =
            format!("exec ./plurix cluster page-server --dir heap{user} {listen} {option}");
        let mut command = node.shell(user, &format!("{script} \"$@\""));
        command.arg("sh");
        let (server, ready) = Member::spawn_ready(command);
        let status = "./plurix cluster status --join unix:socket";
        node.assert_refused(OTHER, status, "denied");
        node.run(user, "chmod 777 socket");
        for address in ["unix:socket", &format!("127.0.0.1:{}", port(&ready))] {
            let status = format!("./plurix cluster status --join {address} {option}");
            node.run(user, &status);
            match refusal {
                Some(reason) => node.assert_refused(OTHER, &status, reason),
                None => drop(node.run(OTHER, &status)),
            }
        }
        server.terminate();
    }
}

#[test]
fn planted_temporary_entries_are_left_alone() {
    let Some(node) = Node::new() else { return };
    let name = "plurix-temporary-$(uname -n)-000000000000000";
    let script = format!("mkdir {name}1; mkfifo {name}1/heap {name}2; ln -s {name}2 {name}3");
    node.run(OTHER, &script);
    let script = format!("timeout -s KILL 60 {BANK}; ls {name}1 {name}2 {name}3");
    node.run(OWNER, &script);
}
