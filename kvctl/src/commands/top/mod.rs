//! `kvctl top`: a live view of the cluster, or one sample of it where there is no terminal.
//!
//! **Invariant.** The terminal is restored on every exit that a process can handle: a key, a signal, an error, a panic.

mod rates;
mod screen;
mod tables;

use super::lock::signals::{Signals, exit_code};
use crate::{
    TIMEOUT_DEFAULT,
    args::{Globals, OutputFormat},
    client,
    output::Output,
};
use anyhow::Context as _;
use clap::Args;
use kvorum_client::{
    Admin, ClientError,
    admin::{
        hot::{HotShard, ListHotRequest},
        monitor::ClusterSample,
    },
};
use ratatui::{
    DefaultTerminal,
    crossterm::event::{self, Event, KeyCode, KeyModifiers},
};
use rates::Snapshot;
use screen::Screen;
use std::{io::IsTerminal as _, process::ExitCode, time::Duration};
use tokio::time::sleep;

const INTERVAL_MIN: Duration = Duration::from_millis(100);
const KEYBOARD_INTERVAL: Duration = Duration::from_millis(40);

#[derive(Debug, Args)]
pub struct Top {
    /// The time between two samples
    #[arg(long, value_name = "TIME", default_value = "1s", value_parser = interval)]
    interval: Duration,
    /// Measure for one interval, print the tables and exit; the default without a terminal, and with -o json
    #[arg(long)]
    once: bool,
}

fn interval(text: &str) -> Result<Duration, String> {
    let interval = kvorum_api::units::duration(text).map_err(|error| error.to_string())?;
    if interval >= INTERVAL_MIN { Ok(interval) } else { Err(format!("write at least {INTERVAL_MIN:?}")) }
}

pub async fn run(globals: &Globals, output: &Output, top: Top) -> anyhow::Result<ExitCode> {
    let admin = client(globals, TIMEOUT_DEFAULT)?.admin();
    let first = admin.sample(false).await?;
    let has_terminal = std::io::stdout().is_terminal() && std::env::var_os("TERM").is_none_or(|term| term != "dumb");
    if has_terminal && !top.once && output.format == OutputFormat::Table {
        let signals = Signals::listen()?;
        let terminal = ratatui::try_init().context("cannot use this terminal (--once needs none)");
        let ended = async { follow(&mut terminal?, signals, &admin, first, top.interval).await }.await;
        // It fails if the terminal is gone.
        drop(ratatui::try_restore());
        return ended;
    }
    sleep(top.interval).await;
    let (sample, hot_shards) = measure(&admin).await?;
    let snapshot = Snapshot { hot_shards, ..Snapshot::new(sample, Some(&first)) };
    match output.format {
        OutputFormat::Json => output.json(&tables::json(&snapshot))?,
        OutputFormat::Table | OutputFormat::Raw => output.line(&tables::text(&snapshot))?,
    }
    Ok(ExitCode::SUCCESS)
}

/// A sample and the busiest shards. If only the second call fails, the sample is shown without them.
async fn measure(admin: &Admin) -> Result<(ClusterSample, Vec<HotShard>), ClientError> {
    let load = Box::pin(admin.hot_shards(ListHotRequest::default()));
    let (sample, load) = tokio::join!(Box::pin(admin.sample(false)), load);
    Ok((sample?, load.map(|load| load.shards).unwrap_or_default()))
}

async fn follow(
    terminal: &mut DefaultTerminal,
    mut signals: Signals,
    admin: &Admin,
    first: ClusterSample,
    interval: Duration,
) -> anyhow::Result<ExitCode> {
    let next = || async move {
        sleep(interval).await;
        measure(admin).await
    };
    let mut screen = Screen::new(Snapshot::new(first, None));
    let mut sampling = Box::pin(next());
    let mut is_stale = true;
    loop {
        if std::mem::take(&mut is_stale) {
            terminal.draw(|frame| screen.draw(frame))?;
        }
        tokio::select! {
            signal = signals.next() => return Ok(exit_code(signal.as_raw()).into()),
            sample = &mut sampling => {
                screen.update(sample);
                sampling = Box::pin(next());
                is_stale = true;
            }
            () = sleep(KEYBOARD_INTERVAL) => {}
        }
        while event::poll(Duration::ZERO)? {
            is_stale = true;
            let Event::Key(key) = event::read()? else { continue };
            match key.code {
                KeyCode::Char('c') if key.modifiers.contains(KeyModifiers::CONTROL) => return Ok(ExitCode::SUCCESS),
                KeyCode::Char('q') | KeyCode::Esc => return Ok(ExitCode::SUCCESS),
                code => screen.press(code),
            }
        }
    }
}
