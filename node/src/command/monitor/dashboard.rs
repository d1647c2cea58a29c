//! The dashboard's event loop. It takes over the terminal, and restores it on every exit.

use std::io;
use std::time::Duration;

use futures::{Stream, StreamExt as _, stream};
use ratatui::DefaultTerminal;
use ratatui::crossterm::event::{self, Event, KeyCode, KeyModifiers};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;
use ultrakv_actors::Clock;
use ultrakv_gateway::overview::Overview;

use super::screen::Screen;
use super::{fetch, no_data};
use crate::args::MonitorArguments;
use crate::client::NodeClient;
use crate::exit::Failure;

pub(super) async fn run(
    client: &NodeClient,
    first: Overview,
    arguments: &MonitorArguments,
) -> Result<(), Failure> {
    let failed = |error: io::Error| Failure::caused("showing the dashboard", &error);
    // Registered before raw mode is entered, so that no signal leaves the terminal unrestored.
    let signals = signals().map_err(failed)?;
    // This also installs a panic hook that restores the terminal.
    let outcome = match ratatui::try_init() {
        Ok(mut terminal) => show(&mut terminal, client, first, arguments, signals).await,
        Err(error) => Err(error),
    };
    let restored = ratatui::try_restore();
    outcome.and(restored).map_err(failed)
}

async fn show(
    terminal: &mut DefaultTerminal,
    client: &NodeClient,
    first: Overview,
    arguments: &MonitorArguments,
    mut signals: impl Stream<Item = ()> + Unpin,
) -> io::Result<()> {
    let mut screen = Screen::default();
    let open = Clock::machine().stopwatch();
    screen.update(first, open.elapsed());
    let mut events = events();
    let mut sample = Box::pin(fetch_after(client, arguments.refresh));
    let mut count = 1;
    loop {
        terminal.draw(|frame| screen.draw(frame))?;
        if arguments.count == Some(count) {
            return Ok(());
        }
        tokio::select! {
            _ = signals.next() => return Ok(()),
            // Any other event, such as a resize, only redraws.
            event = events.recv() => if event.as_ref().is_none_or(is_quit) {
                return Ok(());
            },
            outcome = &mut sample => {
                match outcome {
                    Ok(overview) => screen.update(overview, open.elapsed()),
                    Err(failure) => screen.error = Some(no_data(&failure)),
                }
                count += 1;
                sample = Box::pin(fetch_after(client, arguments.refresh));
            }
        }
    }
}

async fn fetch_after(client: &NodeClient, delay: Duration) -> Result<Overview, Failure> {
    tokio::time::sleep(delay).await;
    fetch(client).await
}

/// The signals that end the dashboard.
fn signals() -> io::Result<impl Stream<Item = ()> + Unpin> {
    let mut all = Vec::new();
    for kind in [
        SignalKind::interrupt(),
        SignalKind::terminate(),
        SignalKind::hangup(),
        SignalKind::quit(),
    ] {
        let mut signal = signal(kind)?;
        all.push(stream::poll_fn(move |context| signal.poll_recv(context)));
    }
    Ok(stream::select_all(all))
}

/// The terminal's events. Their thread ends with the process.
fn events() -> mpsc::Receiver<Event> {
    let (sender, receiver) = mpsc::channel(16);
    std::thread::spawn(move || {
        while let Ok(event) = event::read() {
            if sender.blocking_send(event).is_err() {
                break;
            }
        }
    });
    receiver
}

fn is_quit(event: &Event) -> bool {
    let Event::Key(key) = event else {
        return false;
    };
    matches!(key.code, KeyCode::Char('q') | KeyCode::Esc)
        || key.code == KeyCode::Char('c') && key.modifiers.contains(KeyModifiers::CONTROL)
}
