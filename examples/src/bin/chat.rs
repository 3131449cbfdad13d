//! A chat: each line is appended to a vector in the heap, and whoever sleeps on its length wakes. The
//! history needs no code of its own: a vector is read from its beginning.

use std::io::{self, BufRead};

use anyhow::Result;
use clap::Parser;
use plurix::collections::{HeapStr, HeapVec};
use plurix::{Station, plain};
use plurix_examples::Join;

/// A chat over a shared heap; it lasts as long as the first member.
#[derive(Parser)]
#[command(after_help = "\
Examples:
  chat --name Ada                                         # the first member
  chat --name Charles --join unix:/tmp/plurix-XXXX/heap/socket # another one, from another terminal
  printf 'hello\\n' | chat --name Ada                      # lines from a file or another program")]
struct Arguments {
    /// What others call you
    #[arg(long, env = "USER", default_value = "somebody")]
    name: String,
    #[command(flatten)]
    join: Join,
}

/// One line of the chat.
#[plain]
struct Message {
    /// The life of the station that said it: names may be the same, lives never are.
    from: u64,
    /// It is the last one from there.
    is_last: u64,
    name: HeapStr,
    text: HeapStr,
}

/// Sends lines on this thread and prints them on another, each with a station of its own.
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
    printer.join().expect("the listener does not panic")?;
    Ok(())
}

/// Prints all lines from the first on, each as soon as it is there, until our own farewell.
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
