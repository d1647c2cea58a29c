//! The checks of what the members have published, and of the cluster's log of deletions.

use ultrakv_cluster::ClusterHandle;

use crate::overview::Finding;

pub(super) fn findings(cluster: &ClusterHandle) -> Vec<Finding> {
    let mut found = Vec::new();
    for (key, values) in cluster.admin().differing_settings() {
        let values = values.iter().map(|(value, names)| describe(value, names));
        let detail = format!("{key} is {}", Vec::from_iter(values).join(", but "));
        let advice = "give all members the same value, and restart those that had another";
        found.push(Finding::problem(
            "quorum",
            "settings_differ",
            detail,
            advice,
        ));
    }
    let refused = cluster.admin().refused_services();
    if !refused.is_empty() {
        let detail = format!(
            "the cluster's table of services is full, so these are refused: {}",
            refused.join(", ")
        );
        let advice = "clear all data of former services, take them out of every member's settings, and have all members up";
        found.push(Finding::problem(
            "quorum",
            "service_table_full",
            detail,
            advice,
        ));
    }
    for (service, nodes) in cluster.admin().overflowed_services() {
        let detail = format!(
            "the service {service} has deleted more than the cluster can log; absent members that will drop its blocks: {nodes}"
        );
        let advice = "bring the members back, or erase users or clear the service instead of deleting single blocks";
        found.push(Finding::problem(
            "disk",
            "deletion_log_overflow",
            detail,
            advice,
        ));
    }
    found
}

fn describe(value: &str, members: &[String]) -> String {
    match members {
        [only] => format!("{value} on {only}"),
        _ => format!("{value} on {} members", members.len()),
    }
}
