//! `ultrakv services`: lists the services that have a profile and their routes, or prints a profile.

use serde::Serialize;
use ultrakv_config::{FlagValue, Profile};

use crate::args::ServicesArguments;
use crate::exit::{Failure, Status};
use crate::{output, settings};

/// One service in the output of `ultrakv services`.
#[derive(Serialize)]
struct Listed<'a> {
    name: &'a str,
    title: &'a str,
    port: Option<u16>,
    file: &'a str,
    routes: Vec<ListedRoute<'a>>,
}

/// One route of a service in the output of `ultrakv services`.
#[derive(Serialize)]
struct ListedRoute<'a> {
    method: &'static str,
    path: String,
    action: &'a str,
    summary: &'a str,
}

/// Lists the services, or prints the profile of one.
pub(super) fn run(arguments: &ServicesArguments) -> Result<(), Failure> {
    let mut sources = settings::sources(&arguments.settings)?;
    // Lists the services as if their listeners were enabled, even if the settings disable them.
    sources.flags.push(FlagValue {
        key: "service_doors.open".to_owned(),
        value: "true".to_owned(),
        flag: "--services".to_owned(),
    });
    let loaded = ultrakv_config::load(&sources).map_err(|error| settings::refuse(&error))?;
    let services = loaded.settings.services.values();
    let profiles: Vec<(Option<u16>, &Profile)> = services
        .filter_map(|service| Some((service.port, service.profile.as_deref()?)))
        .collect();
    if let Some(name) = &arguments.name {
        let found = profiles.iter().find(|(_, profile)| profile.name == *name);
        let Some((_, profile)) = found else {
            let known = profiles.iter().map(|(_, profile)| profile.name.as_str());
            let known = known.collect::<Vec<_>>().join(", ");
            let message = format!("no service named {name} has a profile");
            return Err(Failure::new(Status::Usage, message).hint(format!("available: {known}")));
        };
        return output::data(&profile.text);
    }
    let listed: Vec<Listed<'_>> = profiles
        .iter()
        .map(|(port, profile)| listed(*port, profile))
        .collect();
    output::result(arguments.output, &listed, || {
        let rows: Vec<Vec<String>> = listed.iter().flat_map(rows).collect();
        output::print_records(&["service", "port", "route", "what it does"], &rows, 4)
    })
}

fn listed(port: Option<u16>, profile: &Profile) -> Listed<'_> {
    let first = profile.prefixes.first().map_or("", String::as_str);
    let routes = profile.routes.iter().map(|route| ListedRoute {
        method: route.method.name(),
        path: format!("{first}{}", route.paths.first().map_or("", String::as_str)),
        action: &route.action,
        summary: &route.summary.en,
    });
    Listed {
        name: &profile.name,
        title: &profile.title.en,
        port,
        file: &profile.file,
        routes: routes.collect(),
    }
}

/// Returns one row per route; only the first row names the service.
fn rows(service: &Listed<'_>) -> Vec<Vec<String>> {
    let port = service
        .port
        .map_or_else(String::new, |port| port.to_string());
    let routes = service.routes.iter().enumerate();
    let row = |(index, route): (usize, &ListedRoute<'_>)| {
        let (name, port) = if index == 0 {
            (service.name.to_owned(), port.clone())
        } else {
            (String::new(), String::new())
        };
        let endpoint = format!("{} {}", route.method, route.path);
        vec![name, port, endpoint, route.summary.to_owned()]
    };
    routes.map(row).collect()
}
