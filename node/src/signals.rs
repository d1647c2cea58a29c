//! The signals that stop a node, and those that it ignores. Their default would end the process without saving its memory.

use std::io::{self, IsTerminal as _};

use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::exit::Failure;

/// Handlers for the signals that ask for a stop.
pub(crate) struct Interrupts {
    terminate: Signal,
    interrupt: Signal,
    quit: Signal,
    hangup: Signal,
    /// Whether SIGHUP means that the node's terminal has closed. Otherwise it comes from log rotation or a supervisor's reload.
    has_terminal: bool,
    /// The number of SIGINTs so far.
    interrupts: u32,
}

impl Interrupts {
    /// Replaces the default handlers.
    ///
    /// # Errors
    /// If the system refuses, which it does only for signals that cannot be caught.
    pub(crate) fn listen() -> Result<Self, Failure> {
        let on = |kind, name: &str| {
            signal(kind).map_err(|error| Failure::caused(&format!("listening for {name}"), &error))
        };
        // A handler stays when its stream is dropped.
        drop(on(SignalKind::user_defined1(), "SIGUSR1")?);
        drop(on(SignalKind::user_defined2(), "SIGUSR2")?);
        Ok(Self {
            terminate: on(SignalKind::terminate(), "SIGTERM")?,
            interrupt: on(SignalKind::interrupt(), "SIGINT")?,
            quit: on(SignalKind::quit(), "SIGQUIT")?,
            hangup: on(SignalKind::hangup(), "SIGHUP")?,
            has_terminal: io::stdout().is_terminal() || io::stderr().is_terminal(),
            interrupts: 0,
        })
    }

    /// Waits for the next signal that asks for a stop, and returns its name.
    pub(crate) async fn next(&mut self) -> &'static str {
        tokio::select! {
            _ = self.terminate.recv() => "SIGTERM",
            _ = self.quit.recv() => "SIGQUIT",
            _ = self.hangup.recv(), if self.has_terminal => "SIGHUP",
            _ = self.interrupt.recv() => {
                self.interrupts += 1;
                "SIGINT"
            }
        }
    }

    /// Waits for the second SIGINT, which only a person sends. Wrappers and supervisors repeat the other signals.
    pub(crate) async fn hurried(&mut self) {
        while self.interrupts < 2 {
            self.next().await;
        }
    }
}
