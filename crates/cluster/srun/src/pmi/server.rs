//! The state machine of the PMI server. It performs no I/O.

use std::collections::{BTreeMap, BTreeSet};

use super::message::{Message, Version};

/// The limits that the server announces to clients of version 1, in bytes.
const NAME_BYTES_MAX: usize = 256;
const KEY_BYTES_MAX: usize = 64;
const VALUE_BYTES_MAX: usize = 1024;

/// Why the whole step must end.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Abort {
    #[error("it has aborted the MPI program")]
    Requested,
    #[error("Plurix does not implement its PMI command '{0}'; start the program with mpirun")]
    UnknownCommand(String),
}

/// The server of one step.
#[derive(Debug)]
pub(crate) struct Server {
    /// Identifies the step to its tasks.
    name: String,
    size: usize,
    /// The key-value store, together with the attributes of the job and of the node.
    values: BTreeMap<String, String>,
    /// The replies for the ranks that wait at the barrier.
    barrier: BTreeMap<usize, Message>,
    /// The requests that wait for an attribute, with their ranks.
    waiting_for_attribute: Vec<(usize, Message)>,
    /// The ranks that have initialized PMI, and have not finalized it.
    active_ranks: BTreeSet<usize>,
}

impl Server {
    pub(crate) fn new(name: String, size: usize) -> Self {
        let attributes = [
            // All ranks are on one node.
            ("PMI_process_mapping", format!("(vector,(0,1,{size}))")),
            ("universeSize", size.to_string()),
        ];
        Self {
            name,
            size,
            values: attributes
                .map(|(key, value)| (key.to_owned(), value))
                .into(),
            barrier: BTreeMap::new(),
            waiting_for_attribute: Vec::new(),
            active_ranks: BTreeSet::new(),
        }
    }

    /// Returns whether `rank` takes part in an MPI program, whose other ranks may wait for it.
    pub(crate) fn is_active(&self, rank: usize) -> bool {
        self.active_ranks.contains(&rank)
    }

    /// Handles a `request` of `rank`. Returns the replies that are now due, with their recipients.
    pub(crate) fn handle(
        &mut self,
        rank: usize,
        request: Message,
    ) -> Result<Vec<(usize, Message)>, Abort> {
        let success = request.reply(&reply_command(&request), 0);
        let reply = match &*request.command {
            "init" => {
                self.active_ranks.insert(rank);
                let echo = |key| request.get(key).unwrap_or("1");
                let reply = success.with("pmi_version", echo("pmi_version"));
                reply.with("pmi_subversion", echo("pmi_subversion"))
            }
            "finalize" => {
                self.active_ranks.remove(&rank);
                success
            }
            "fullinit" => success
                .with("pmi-version", 2)
                .with("pmi-subversion", 0)
                .with("rank", rank)
                .with("size", self.size)
                .with("appnum", -1)
                .with("debugged", "FALSE")
                .with("pmiverbose", "FALSE"),
            "get_maxes" => success
                .with("kvsname_max", NAME_BYTES_MAX)
                .with("keylen_max", KEY_BYTES_MAX)
                .with("vallen_max", VALUE_BYTES_MAX),
            "get_appnum" => success.with("appnum", -1),
            "get_universe_size" => success.with("size", self.size),
            "get_my_kvsname" => success.with("kvsname", &self.name),
            "job-getid" => success.with("jobid", &self.name),
            "put" | "kvs-put" | "info-putnodeattr" => return Ok(self.put(rank, &request, success)),
            "get" | "kvs-get" | "info-getjobattr" => self.look_up(&request),
            "info-getnodeattr" => {
                if request.get("wait") == Some("TRUE") && self.value_for(&request).is_none() {
                    self.waiting_for_attribute.push((rank, request));
                    return Ok(Vec::new());
                }
                self.look_up(&request)
            }
            "barrier_in" | "kvs-fence" => return Ok(self.enter_barrier(rank, success)),
            "abort" => return Err(Abort::Requested),
            _ => return Err(Abort::UnknownCommand(request.command)),
        };
        Ok(vec![(rank, reply)])
    }

    /// Stores the value in `request`. Returns `reply`, and the replies to those who wait for it.
    fn put(&mut self, rank: usize, request: &Message, reply: Message) -> Vec<(usize, Message)> {
        let [key, value] = ["key", "value"].map(|it| request.get(it).unwrap_or_default());
        self.values.insert(key.to_owned(), value.to_owned());
        let is_answered = |(_, request): &mut (usize, Message)| request.get("key") == Some(key);
        let answered = Vec::from_iter(self.waiting_for_attribute.extract_if(.., is_answered));

        let mut replies = vec![(rank, reply)];
        for (rank, request) in answered {
            replies.push((rank, self.look_up(&request)));
        }
        replies
    }

    fn value_for(&self, request: &Message) -> Option<&String> {
        self.values.get(request.get("key")?)
    }

    fn look_up(&self, request: &Message) -> Message {
        let reply = |code| request.reply(&reply_command(request), code);
        match (request.version, self.value_for(request)) {
            (Version::One, Some(value)) => reply(0).with("value", value),
            (Version::One, None) => reply(1),
            (Version::Two, Some(value)) => reply(0).with("found", "TRUE").with("value", value),
            (Version::Two, None) => reply(0).with("found", "FALSE"),
        }
    }

    /// Withholds the `reply` to `rank` until all ranks have arrived, and then returns all replies.
    fn enter_barrier(&mut self, rank: usize, reply: Message) -> Vec<(usize, Message)> {
        self.barrier.insert(rank, reply);
        if self.barrier.len() < self.size {
            return Vec::new();
        }
        std::mem::take(&mut self.barrier).into_iter().collect()
    }
}

/// Returns the command of the reply to `request`.
fn reply_command(request: &Message) -> String {
    let command = &*request.command;
    match (request.version, command) {
        (Version::Two, _) => format!("{command}-response"),
        (Version::One, "init") => "response_to_init".to_owned(),
        (Version::One, "finalize") => "finalize_ack".to_owned(),
        (Version::One, "barrier_in") => "barrier_out".to_owned(),
        (Version::One, "put" | "get") => format!("{command}_result"),
        // For example, the reply to `get_maxes` is `maxes`.
        (Version::One, _) => command.trim_start_matches("get_").to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Sends each request of `exchanges` from its rank to a server of two ranks. Compares the
    /// replies, which are listed in the form `RANK:MESSAGE`, without lengths and newlines.
    fn assert_replies(version: Version, exchanges: &[(usize, &str, &[&str])]) {
        let mut server = Server::new("7.0".to_owned(), 2);
        for (rank, request, expected) in exchanges {
            let replies = server.handle(*rank, Message::parse(request, version));
            let describe = |(rank, reply): &(usize, Message)| {
                let text = reply.encode();
                format!("{rank}:{}", text[text.find("cmd").unwrap()..].trim_end())
            };
            let replies = Vec::from_iter(replies.unwrap().iter().map(describe));
            assert_eq!(replies, *expected, "{request}");
        }
    }

    #[test]
    fn a_barrier_waits_for_all_ranks() {
        let released = ["0:cmd=barrier_out rc=0", "1:cmd=barrier_out rc=0"];
        #[rustfmt::skip]
        assert_replies(Version::One, &[
            (0, "cmd=get key=a", &["0:cmd=get_result rc=1"]),
            (0, "cmd=barrier_in", &[]),
            (1, "cmd=put key=a value=b", &["1:cmd=put_result rc=0"]),
            (1, "cmd=barrier_in", &released),
            (0, "cmd=get key=a", &["0:cmd=get_result rc=0 value=b"]),
            (1, "cmd=barrier_in", &[]),
        ]);
    }

    #[test]
    fn a_request_can_wait_for_an_attribute() {
        #[rustfmt::skip]
        assert_replies(Version::Two, &[
            (1, "cmd=info-getnodeattr;thrid=9;key=a;wait=TRUE;", &[]),
            (0, "cmd=info-putnodeattr;key=a;value=b;", &[
                "0:cmd=info-putnodeattr-response;rc=0;",
                "1:cmd=info-getnodeattr-response;thrid=9;rc=0;found=TRUE;value=b;",
            ]),
        ]);
    }
}
