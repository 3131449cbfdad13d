//! A chat room. Each message is appended to a vector in the heap, which wakes the transactions that
//! wait on its length. A new member gets the history by reading the vector from the start.

use std::io::{self, BufRead};

use anyhow::Result;
use clap::Parser;
use plurix::collections::{HeapStr, HeapVec};
use plurix::{Station, plain};
use plurix_examples::Join;

/// Chat over a shared heap. The chat ends when the first member exits.
#[derive(Parser)]
#[command(after_help = "\
Examples:
  chat --name Ada                                               # start a chat
  chat --name Charles --join unix:/tmp/plurix-XXXX/heap/socket  # join from another terminal
  printf 'hello\\n' | chat --name Ada                            # read messages from a pipe")]
struct Arguments {
    /// Name shown to the other members
    #[arg(long, env = "USER", default_value = "somebody")]
    name: String,
    #[command(flatten)]
    join: Join,
}

/// A chat message.
#[plain]
struct Message {
    /// Incarnation of the sender's station, which is unique even if names are not.
    from: u64,
    /// 1 if this is the sender's last message, otherwise 0.
    is_last: u64,
    name: HeapStr,
    text: HeapStr,
}

/// Sends messages on this thread and prints them on another. Each thread has its own station.
fn main() -> Result<()> {
    let arguments = Arguments::parse();
    let heap = arguments.join.open()?;
    let (mut sender, receiver) = (heap.station()?, heap.station()?);
    let messages = sender.transaction(|tx| tx.named::<HeapVec<Message>>("chat"))?;
    let me = sender.incarnation().0;
    let printer = std::thread::spawn(move || print_messages(receiver, messages, me));
    let mut send = |text: &str, is_last: bool| {
        sender.transaction(|tx| {
            let message = Message {
                from: me,
                is_last: is_last.into(),
                name: HeapStr::new(tx, &arguments.name)?,
                text: HeapStr::new(tx, text)?,
            };
            messages.push(tx, message)
        })
    };
    send("has joined", false)?;
    for line in io::stdin().lock().lines() {
        send(&line?, false)?;
    }
    send("has left", true)?;
    printer.join().expect("the printer thread panicked")?;
    Ok(())
}

/// Prints the history, then each new message as it arrives. Returns after the last message from
/// `me`.
fn print_messages(mut station: Station, messages: HeapVec<Message>, me: u64) -> plurix::Result<()> {
    station.latest()?;
    let mut shown = 0;
    loop {
        let (message, text) = station.transaction(|tx| {
            let Some(message) = messages.get(tx, shown)? else {
                return Err(tx.wait_for_change());
            };
            let (name, text) = (message.name.as_str(tx)?, message.text.as_str(tx)?);
            Ok((*message, format!("{name}: {text}")))
        })?;
        println!("{text}");
        shown += 1;
        if message.from == me && message.is_last == 1 {
            return Ok(());
        }
    }
}
