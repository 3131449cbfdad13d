//! Obtains a PMIx server for the tasks, which Open MPI needs, from Open MPI's own `mpirun`.
//!
//! PMIx has no stable wire protocol, so only its library can serve it. `mpirun` starts one
//! *placeholder* for each rank, which passes its `PMIX_*` variables to the stand-in and then waits.
//! The task with that rank gets those variables, and so connects in the placeholder's place. The
//! tasks remain children of the stand-in, with the same streams and CPUs as in any other step.

use std::ffi::{OsStr, OsString};
use std::io::{self, BufRead as _, BufReader, ErrorKind, Read as _, Write as _};
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::net::{SocketAddr, UnixListener, UnixStream};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use crate::print_message;
use crate::task::helper_command_line;

/// The argument of [`run_helper`](crate::run_helper) that selects the placeholder.
pub(crate) const ROLE: &str = "pmix-placeholder";
/// Time between two checks whether `mpirun` has failed while its placeholders are awaited.
const POLL_PERIOD: Duration = Duration::from_millis(5);

/// The connection to the placeholder of one rank. Either side ends by closing it.
pub(crate) struct Placeholder {
    pub(crate) socket: UnixStream,
    pub(crate) variables: Vec<(OsString, OsString)>,
}

/// Returns whether the `mpirun` in `PATH` is that of Open MPI.
pub(crate) fn is_available() -> bool {
    let output = mpirun().arg("--version").output();
    output.is_ok_and(|it| it.stdout.starts_with(b"mpirun (Open MPI)"))
}

/// Returns a command for `mpirun`, which must not notice the allocation and call `srun` itself.
fn mpirun() -> Command {
    let mut command = Command::new("mpirun");
    for (name, _) in std::env::vars_os() {
        if name.as_bytes().starts_with(b"SLURM") {
            command.env_remove(name);
        }
    }
    // Unlike `mpirun`, `srun` does not object to root.
    command.env("OMPI_ALLOW_RUN_AS_ROOT", "1");
    command.env("OMPI_ALLOW_RUN_AS_ROOT_CONFIRM", "1");
    command.stdin(Stdio::null());
    command
}

/// Starts `mpirun` with `count` placeholders, and returns them in the order of their ranks.
pub(crate) fn start_server(count: usize) -> io::Result<(Child, Vec<Placeholder>)> {
    let name = format!("plurix-pmix/{:x}", getrandom::u64()?);
    let listener = UnixListener::bind_addr(&SocketAddr::from_abstract_name(&name)?)?;
    listener.set_nonblocking(true)?;
    let mut command = mpirun();
    command.args(["--quiet", "--bind-to", "none", "-np", &count.to_string()]);
    command.arg("--host").arg(format!("localhost:{count}"));
    let mut server = command.args(helper_command_line(ROLE)).arg(name).spawn()?;

    let mut placeholders = Vec::new();
    while placeholders.len() < count {
        match listener.accept() {
            Ok((socket, _)) if is_same_user(&socket) => {
                placeholders.push(Placeholder::read(socket)?)
            }
            Ok(_) => {}
            Err(error) if error.kind() == ErrorKind::WouldBlock => match server.try_wait()? {
                Some(status) => {
                    return Err(io::Error::other(format!("mpirun has failed: {status}")));
                }
                None => std::thread::sleep(POLL_PERIOD),
            },
            Err(error) => return Err(error),
        }
    }
    placeholders.sort_by_key(Placeholder::rank);
    Ok((server, placeholders))
}

fn is_same_user(socket: &UnixStream) -> bool {
    let peer = rustix::net::sockopt::socket_peercred(socket);
    peer.is_ok_and(|peer| peer.uid == rustix::process::geteuid())
}

impl Placeholder {
    /// Reads the names and values of the variables. A NUL follows each, and an empty name is last.
    fn read(socket: UnixStream) -> io::Result<Self> {
        let mut strings = BufReader::new(&socket).split(0);
        let mut next = || -> io::Result<OsString> {
            let bytes = strings.next().ok_or(ErrorKind::UnexpectedEof)??;
            Ok(OsStr::from_bytes(&bytes).to_owned())
        };
        let mut variables = Vec::new();
        loop {
            let name = next()?;
            if name.is_empty() {
                return Ok(Self { socket, variables });
            }
            variables.push((name, next()?));
        }
    }

    fn rank(&self) -> Option<usize> {
        let (_, rank) = self.variables.iter().find(|it| it.0 == "PMIX_RANK")?;
        rank.to_str()?.parse().ok()
    }
}

/// Runs a placeholder that reports to the abstract socket `name`. Returns its exit code.
pub(crate) fn run_placeholder(name: &OsStr) -> u8 {
    match report_variables_and_wait(name) {
        Ok(()) => 0,
        Err(error) => {
            print_message(format_args!("error: cannot set up PMIx: {error}"));
            1
        }
    }
}

fn report_variables_and_wait(name: &OsStr) -> io::Result<()> {
    let mut socket = UnixStream::connect_addr(&SocketAddr::from_abstract_name(name.as_bytes())?)?;
    let mut report = Vec::new();
    for (name, value) in std::env::vars_os() {
        if name.as_bytes().starts_with(b"PMIX_") {
            report.extend([name.as_bytes(), b"\0", value.as_bytes(), b"\0"].concat());
        }
    }
    report.push(0);
    socket.write_all(&report)?;
    socket.read_to_end(&mut Vec::new()).map(drop)
}
