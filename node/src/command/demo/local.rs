//! `ultrakv start --nodes N`: a cluster on this machine, with the user's settings.

use std::ffi::OsString;
use std::net::SocketAddr;
use std::path::Path;

use ultrakv_actors::clock::Clock;
use ultrakv_config::{Loaded, ModelSource, Origin, Sources};

use super::child::DEFAULTS;
use super::cluster::{DemoCluster, LONG_TIMEOUTS};
use super::folder::Folder;
use crate::args::SettingsArguments;
use crate::exit::{Failure, Status};
use crate::hub::{self, Part};
use crate::signals::Interrupts;
use crate::{output, settings};

/// The folder of a cluster that names none, in its working directory.
const FOLDER: &str = "ultrakv-nodes";
/// The least distance between the ports of consecutive nodes.
const PORT_STEP_MIN: u16 = 10;

/// Settings that name a file or an address of one node.
const SINGLE_NODE_KEYS: [&str; 11] = [
    "persistence.path",
    "persistence.block_paths",
    "audit.file",
    "binary.socket",
    "binary.advertise",
    "resp.advertise",
    "cluster.address",
    "cluster.bind",
    "cluster.bulk_bind",
    "cluster.advertise",
    "cluster.bulk_advertise",
];

fn is_set(loaded: &Loaded, key: &str) -> bool {
    let origin = loaded.origins.get(key);
    origin.is_some_and(|origin| *origin != Origin::Default)
}

/// Refuses to start a single node in the folder of `--nodes`, where it would seem to have lost everything.
pub(crate) fn refuse_its_folder(arguments: &SettingsArguments) -> Result<(), Failure> {
    match arguments
        .data
        .as_deref()
        .map(Path::new)
        .filter(|path| Folder::is_at(path))
    {
        Some(path) => Err(Failure::new(
            Status::Usage,
            format!("{}: has the data of a local cluster", path.display()),
        )
        .hint("add --nodes, as before")),
        None => Ok(()),
    }
}

/// Runs the nodes until SIGTERM or Ctrl-C.
pub(crate) fn run(arguments: &SettingsArguments, count: u16) -> Result<(), Failure> {
    let mut sources = settings::sources(arguments)?;
    // Each node has a folder within it.
    sources.flags.retain(|flag| flag.key != "node.data");
    let loaded = settings::resolve(&sources).map_err(|error| settings::refuse(&error))?;
    if let Some(key) = SINGLE_NODE_KEYS.iter().find(|key| is_set(&loaded, key)) {
        let message = format!("{key}: cannot be shared by the nodes of --nodes");
        return Err(
            Failure::new(Status::Usage, message).hint("remove it, or start each node by itself")
        );
    }
    crate::command::block_on(async {
        let mut interrupts = Interrupts::listen()?;
        let (folder, fate) = match arguments.data.as_deref() {
            None if loaded.settings.lifecycle.ephemeral => {
                (Folder::temporary()?, ", which is removed at the end")
            }
            path => (Folder::kept(Path::new(path.unwrap_or(FOLDER)), count)?, ""),
        };
        let mut cluster = DemoCluster::in_folder(folder, &Clock::machine(), None)?;
        tokio::select! {
            started = start(&mut cluster, &sources, &loaded, count) => started?,
            _ = interrupts.next() => return Ok(()),
        }
        let folder = cluster.folder().display();
        output::message(&format!("logs and data are in {folder}{fate}"));
        // Unlike in the demo, killing a node is an intended use, so it is no failure.
        super::keep(&mut cluster, &mut interrupts).await?;
        cluster.stop().await
    })
}

async fn start(
    cluster: &mut DemoCluster,
    sources: &Sources,
    loaded: &Loaded,
    count: u16,
) -> Result<(), Failure> {
    let settings = &loaded.settings;
    // Downloaded here, where the progress is visible and no node's start times out.
    if let ModelSource::Folder(given) = &settings.model.source {
        hub::folder(given, Part::Whole).await?;
    }
    if let Some(given) = &settings.embedding.folder {
        hub::folder(given, Part::Encoder).await?;
    }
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
    let is_unset = |setting: &&str| {
        setting
            .split_once('=')
            .is_some_and(|(key, _)| !is_set(loaded, key))
    };
    let mut defaults = Vec::from_iter(DEFAULTS.into_iter().filter(is_unset));
    // The timeouts must fit each other.
    if LONG_TIMEOUTS.iter().all(is_unset) {
        defaults.extend(LONG_TIMEOUTS);
    }
    let services = || settings.services.iter().filter(|it| it.1.profile.is_some());
    let ports = listeners
        .iter()
        .filter_map(|(_, it)| Some(it.as_ref()?.port()));
    let ports = Vec::from_iter(ports.chain(services().filter_map(|it| it.1.port)));
    let step = port_step(&ports, count);
    let mut nodes = Vec::new();
    for index in 0..count {
        let offset = step.saturating_mul(index);
        let mut own = Vec::from_iter(defaults.iter().map(|&it| it.to_owned()));
        own.extend(
            sources
                .flags
                .iter()
                .map(|it| format!("{}={}", it.key, it.value)),
        );
        for (key, address) in listeners {
            if let Some(address) = address {
                own.push(format!("{key}={}", shifted(address, offset)?));
            }
        }
        for (name, service) in services() {
            let address = SocketAddr::new(settings.service_doors.host, service.port.unwrap_or(0));
            own.push(format!(
                "services.{name}.port={}",
                shifted(address, offset)?.port()
            ));
        }
        nodes.push(own);
    }
    cluster.start_with(nodes, &files).await
}

/// The distance between consecutive nodes' ports at which no two listeners get the same.
fn port_step(ports: &[u16], count: u16) -> u16 {
    let collide = |step: u16, low: u16, high: u16| {
        0 < low && low < high && (high - low).is_multiple_of(step) && (high - low) / step < count
    };
    let is_free = |step: &u16| {
        let is_taken = |low: &u16| ports.iter().any(|high| collide(*step, *low, *high));
        !ports.iter().any(is_taken)
    };
    (PORT_STEP_MIN..=u16::MAX).find(is_free).unwrap_or(u16::MAX)
}

/// The address with a port that is this much higher. Port 0 stays.
fn shifted(mut address: SocketAddr, offset: u16) -> Result<SocketAddr, Failure> {
    let offset = if address.port() == 0 { 0 } else { offset };
    let Some(port) = address.port().checked_add(offset) else {
        let message = format!("{address}: leaves no ports for the further nodes");
        return Err(Failure::new(Status::Usage, message).hint("use a lower port"));
    };
    address.set_port(port);
    Ok(address)
}

#[cfg(test)]
mod tests {
    use super::port_step;

    #[test]
    fn the_step_grows_only_if_ports_would_collide() {
        assert_eq!(port_step(&[7800, 7801, 8000, 8005, 0, 0], 3), 10);
        assert_eq!(port_step(&[8000, 8020], 2), 10);
        assert_eq!(port_step(&[8020, 8000, 8011], 3), 12);
    }
}
