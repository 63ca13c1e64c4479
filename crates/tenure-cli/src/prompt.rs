//! A question on the terminal.

use std::io::{self, Write};

use tokio::sync::oneshot;

use crate::exit::Exit;
use crate::say;
use crate::signals::Signals;

/// Prompts on the terminal. Any answer but yes means no.
pub(crate) async fn confirm(question: &str, signals: &mut Signals) -> Result<bool, Exit> {
    let _ = write!(io::stderr(), "{question}");
    let (sender, receiver) = oneshot::channel();
    // On a thread, because a terminal cannot be read asynchronously.
    let reading = std::thread::Builder::new().name("tenure-answer".to_owned()).spawn(move || {
        let mut answer = String::new();
        let _ = io::stdin().read_line(&mut answer);
        let _ = sender.send(matches!(answer.trim().to_lowercase().as_str(), "y" | "yes"));
    });
    if let Err(error) = reading {
        return Err(say::because(Exit::Bug, &format!("no thread can be started: {error}")));
    }
    tokio::select! {
        signal = signals.next() => {
            let _ = writeln!(io::stderr());
            Err(Exit::of_signal(signal.as_raw()))
        }
        yes = receiver => Ok(yes.unwrap_or(false)),
    }
}
