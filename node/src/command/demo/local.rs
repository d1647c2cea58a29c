//! `ultrakv start --nodes N`: a temporary cluster on this machine, with the user's settings.

use std::ffi::OsString;
use std::net::SocketAddr;

use ultrakv_actors::clock::Clock;
use ultrakv_config::Settings;

use super::cluster::{DemoCluster, LONG_TIMEOUTS};
use crate::args::SettingsArguments;
use crate::exit::{Failure, Status};
use crate::shutdown::Interrupts;
use crate::{output, settings};

/// The distance between the ports of consecutive nodes.
const PORT_STEP: u16 = 10;

/// Runs the nodes until SIGTERM or Ctrl-C.
pub(crate) fn run(arguments: &SettingsArguments, count: u16) -> Result<(), Failure> {
    let loaded = settings::load(arguments)?;
    crate::command::block_on(async {
        let mut interrupts = Interrupts::listen()?;
        let mut cluster = DemoCluster::new(&Clock::machine(), None)?;
        tokio::select! {
            started = start(&mut cluster, arguments, &loaded.settings, count) => started?,
            _ = interrupts.next() => return Ok(()),
        }
        let folder = cluster.folder().display();
        output::message(&format!(
            "logs and data are in {folder}, which is removed at the end"
        ));
        super::keep(&mut cluster, &mut interrupts).await?;
        cluster.stop().await
    })
}

async fn start(
    cluster: &mut DemoCluster,
    arguments: &SettingsArguments,
    settings: &Settings,
    count: u16,
) -> Result<(), Failure> {
    let sources = settings::sources(arguments)?;
    let mut files: Vec<OsString> = Vec::new();
    for (flag, paths) in [
        ("--config", &sources.files),
        ("--env-file", &sources.env_files),
    ] {
        files.extend(paths.iter().flat_map(|path| [flag.into(), path.into()]));
    }
    let listeners = [
        ("http.bind", Some(settings.http.bind)),
        ("admin.bind", Some(settings.admin.bind)),
        ("resp.bind", settings.resp.bind),
    ];
    for index in 0..count {
        let mut own = Vec::from(LONG_TIMEOUTS.map(str::to_owned));
        own.extend(
            sources
                .flags
                .iter()
                .map(|it| format!("{}={}", it.key, it.value)),
        );
        for (key, address) in listeners {
            if let Some(address) = address {
                own.push(format!("{key}={}", shifted(address, index)?));
            }
        }
        cluster.add(own, &files).await?;
    }
    Ok(())
}

/// The address for the node with this index. Port 0 stays.
fn shifted(mut address: SocketAddr, index: u16) -> Result<SocketAddr, Failure> {
    let step = if address.port() == 0 { 0 } else { PORT_STEP };
    let Some(port) = address.port().checked_add(step * index) else {
        let message = format!("{address}: leaves no ports for the further nodes");
        return Err(Failure::new(Status::Usage, message).hint("use a lower port"));
    };
    address.set_port(port);
    Ok(address)
}
