//! Several machines: a page server and two stations in networks of their own, joined by links that
//! can be cut.
//!
//! The page server runs on host 0, and station N on host N.
use std::path::PathBuf;
use std::process::Output;

use plurix::team::Consistency;
use plurix_apps::AppCommand;
use plurix_apps::jacobi::JacobiOptions;
use plurix_apps::matmul::MatmulOptions;
use plurix_apps::sor::SorOptions;
use plurix_apps::team::{OnTeam, Places, TeamArguments};
use rustix::process::Signal;
use serde_json::Value;

use crate::common::network::Network;
use crate::common::program::Program;
use crate::common::{self, Member, errors, file, issue, json, json_of, wait_for, wait_until};

const PORT: u16 = 7700;
const SERVER_IP: &str = "10.78.0.1";

/// What the machines know each other by.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Known {
    BySecret,
    ByKeys,
}

/// Machines that share nothing but a secret or an authority, and the links between them.
struct Hosts {
    network: Network,
    known: Known,
    secret: PathBuf,
}

impl Hosts {
    fn new(known: Known) -> Option<Self> {
        let network = Network::new(3)?;
        let secret = match known {
            Known::BySecret => file(
                network.dir(),
                "secret",
                b"a secret of sixteen bytes or more\n",
            ),
            Known::ByKeys => network.dir().join("authority/secret"),
        };
        Some(Self {
            network,
            known,
            secret,
        })
    }

    /// What a machine shows to others.
    fn shown_by(&self, host: usize) -> String {
        match self.known {
            Known::BySecret => {
                let secret = self.secret.display();
                format!("--insecure-plain --secret-file {secret}")
            }
            Known::ByKeys => format!("--keys {}", self.network.host(host).keys.display()),
        }
    }

    fn start_server(&self) -> Member {
        let (dir, shown) = (self.network.dir().display(), self.shown_by(0));
        let address = self.address();
        let command = self.network.host(0).plurix(&format!(
            "page-server --dir {dir}/heap --listen 0.0.0.0:{PORT} --listen {address} {shown}"
        ));
        Member::ready_of(command).0
    }

    fn start_station(&self, number: usize) -> Member {
        let shown = self.shown_by(number);
        let station = self.network.host(number).plurix(&format!(
            "station --join {SERVER_IP}:{PORT} --station {number} {shown}"
        ));
        Member::ready_of(station).0
    }

    /// The incarnation of a station that is connected.
    fn incarnation(&self, number: u64) -> Option<u64> {
        let (address, secret) = (self.address(), self.secret.display());
        let ask = format!("status --json --join {address} --secret-file {secret}");
        let status = json_of(common::plurix(&ask));
        let all = status["stations"].as_array().unwrap();
        let of = |one: &&Value| one["station"] == number && one["connected"] == true;
        all.iter().find(of)?["incarnation"].as_u64()
    }

    /// Where the test itself reaches the page server: all networks share the files.
    fn address(&self) -> String {
        format!("unix:{}/socket", self.network.dir().display())
    }

    /// Runs `plurix` on the first station's host.
    fn output(&self, arguments: &str) -> Output {
        self.network.host(1).plurix(arguments).output().unwrap()
    }
}

#[test]
fn work_ends_right_although_machines_die_and_links_are_cut() {
    work_ends_right(Known::BySecret);
}

#[test]
fn with_keys_work_ends_right_as_well() {
    work_ends_right(Known::ByKeys);
}

fn work_ends_right(known: Known) {
    let Some(hosts) = Hosts::new(known) else {
        return;
    };
    let server = hosts.start_server();
    let (first, second) = (hosts.start_station(1), hosts.start_station(2));
    let mut bank = Program::bank(&hosts.address(), Some(&hosts.secret));
    bank.goes_on(100);

    // A process dies; over TCP nothing proves that, so the number is free after some silence.
    let before = hosts.incarnation(1).unwrap();
    first.end_by(Signal::KILL);
    let first = hosts.start_station(1);
    assert!(hosts.incarnation(1).unwrap() > before);
    bank.goes_on(100);

    // A link is cut until its station is given up; the other one goes on meanwhile.
    let before = hosts.incarnation(2).unwrap();
    hosts.network.detach(2);
    wait_until("the end of the silent station", || {
        hosts.incarnation(2).is_none()
    });
    bank.goes_on(100);
    hosts.network.attach(2);
    let back = wait_for("the station behind the link", || hosts.incarnation(2));
    assert!(back > before);

    // The page server dies, and comes back on the same directory.
    server.end_by(Signal::KILL);
    let server = hosts.start_server();
    bank.goes_on(100);
    bank.ends();
    let ends = [server.end_by(Signal::TERM), first.end(), second.end()];
    for (code, errors) in ends {
        assert_eq!(code, Some(0), "{errors}");
    }
}

/// Under each model. One of its stations knows the page server by the loopback address, which leads elsewhere on the other's
/// machine.
#[test]
fn a_team_meets_although_one_of_it_is_on_the_page_servers_machine() {
    let Some(hosts) = Hosts::new(Known::BySecret) else {
        return;
    };
    let _server = hosts.start_server();
    let shown = hosts.shown_by(0);
    let here = format!("station --join 127.0.0.1:{PORT} {shown}");
    let _here = Member::ready_of(hosts.network.host(0).plurix(&here));
    let _there = hosts.start_station(2);
    let on = |model| TeamArguments {
        model,
        ..TeamArguments::default()
    };
    let (side, iterations) = (64, 100);
    for program in [
        AppCommand::Jacobi(OnTeam {
            program: JacobiOptions { side, iterations },
            team: on(Consistency::Weak),
        }),
        AppCommand::Sor(OnTeam {
            program: SorOptions {
                side,
                iterations,
                ..SorOptions::default()
            },
            team: on(Consistency::Sequential),
        }),
        AppCommand::Matmul(OnTeam {
            program: MatmulOptions {
                side,
                ..MatmulOptions::default()
            },
            team: on(Consistency::Transactional),
        }),
    ] {
        let app = program.into_app(Places::new(2)).unwrap();
        Program::begin(app, &hosts.address(), Some(&hosts.secret)).ends();
    }
}

#[test]
fn without_the_secret_no_machine_gets_in() {
    let Some(hosts) = Hosts::new(Known::BySecret) else {
        return;
    };
    let _server = hosts.start_server();
    let wrong = file(
        hosts.network.dir(),
        "wrong",
        b"another secret of such a length\n",
    );
    for secret in [String::new(), format!("--secret-file {}", wrong.display())] {
        for command in ["station", "status", "shutdown"] {
            let line = format!("{command} --insecure-plain --join {SERVER_IP}:{PORT} {secret}");
            let refused = hosts.output(&line);
            common::assert_fails(&refused, 1, &[SERVER_IP, "secret"]);
        }
    }
}

#[test]
fn with_keys_only_who_has_some_of_the_same_authority_gets_in() {
    let Some(hosts) = Hosts::new(Known::ByKeys) else {
        return;
    };
    let server = hosts.start_server();
    let elsewhere = hosts.network.dir().join("elsewhere");
    json(&format!("keys init {} --json", elsewhere.display()));
    let theirs = issue(&elsewhere, "node-1", "--host 10.78.0.2");
    let secret = hosts.secret.display();
    for (shown, says) in [
        (String::new(), "--insecure-plain"),
        (format!("--insecure-plain --secret-file {secret}"), "--keys"),
        (format!("--keys {}", theirs.display()), "authority"),
    ] {
        for command in ["station", "status", "shutdown"] {
            let line = format!("{command} --join {SERVER_IP}:{PORT} {shown}");
            let refused = hosts.output(&line);
            common::assert_fails(&refused, 1, &[SERVER_IP, says]);
        }
    }
    let line = format!("shutdown --join {SERVER_IP}:{PORT} {}", hosts.shown_by(1));
    let ended = hosts.output(&line);
    assert!(ended.status.success(), "{}", errors(&ended));
    assert_eq!(server.end().0, Some(0));
}
