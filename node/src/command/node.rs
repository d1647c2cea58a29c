//! `ultrakv node`: joins, drains, removes and forgets members.

use serde_json::json;
use ultrakv_cluster::metadata::MemberState;
use ultrakv_cluster::{JoinReport, LayoutReport, NodeId, NodeLayout};

use super::cluster::{client, layout, options, print_job, print_layout};
use crate::args::{NodeCommand, NodeDrainArguments, NodeJoinArguments, Output};
use crate::client::NodeClient;
use crate::exit::{Failure, Status};
use crate::output;

/// Runs a `node` subcommand.
pub(super) async fn run(command: &NodeCommand) -> Result<(), Failure> {
    match command {
        NodeCommand::Join(arguments) => join(arguments).await,
        NodeCommand::Drain(arguments) => drain(arguments).await,
        NodeCommand::Leave(arguments) => {
            let client = client(&arguments.reach)?;
            let node = member(&client, arguments.node.as_deref()).await?;
            remove_member(&client, node, "leave", arguments.reach.output).await
        }
        NodeCommand::Forget(arguments) => {
            let client = client(&arguments.reach)?;
            let node = member(&client, Some(&arguments.node)).await?;
            remove_member(&client, node, "forget", arguments.reach.output).await
        }
    }
}

async fn join(arguments: &NodeJoinArguments) -> Result<(), Failure> {
    let client = client(&arguments.reach)?;
    let body = json!({"seeds": arguments.seeds});
    let joined: JoinReport = client.post("/v1/node/join", &body).await?.into_result()?;
    let format = arguments.reach.output;
    let summary = format!(
        "{} is a member of {}; member count: {}",
        joined.node_id, joined.cluster, joined.members
    );
    match joined.job.clone() {
        // With `--wait` the job is the command's result, so the join summary goes to stderr.
        Some(job) if arguments.wait => {
            output::message(&summary);
            print_job(&client, job, true, format).await
        }
        _ => output::result(format, &joined, || output::data(&summary)),
    }
}

async fn drain(arguments: &NodeDrainArguments) -> Result<(), Failure> {
    let client = client(&arguments.reach)?;
    let node = member(&client, arguments.node.as_deref()).await?;
    let members = layout(&client).await?.nodes;
    let mut body = options(&arguments.job);
    if let Some(fields) = body.as_object_mut() {
        fields.insert("leave".to_owned(), arguments.leave.into());
    }
    let response = client
        .post(&format!("/v1/nodes/{node}/drain"), &body)
        .await?;
    let job = response.into_result()?;
    let stays = |other: &&NodeLayout| other.node_id != node && other.state == MemberState::Up;
    if let [last] = Vec::from_iter(members.iter().filter(stays)).as_slice() {
        output::message(&format!(
            "warning: {} alone will hold every entry, and all are lost when it stops",
            last.name
        ));
    }
    print_job(&client, job, arguments.job.wait, arguments.reach.output).await
}

async fn remove_member(
    client: &NodeClient,
    node: NodeId,
    action: &str,
    format: Output,
) -> Result<(), Failure> {
    let response = client
        .post(&format!("/v1/nodes/{node}/{action}"), &json!({}))
        .await?;
    print_layout(&response.into_result()?, format)
}

/// Resolves a node id or name to a member.
async fn member(client: &NodeClient, selector: Option<&str>) -> Result<NodeId, Failure> {
    match selector.and_then(NodeId::parse) {
        Some(id) => Ok(id),
        None => pick(&layout(client).await?, selector),
    }
}

/// Returns the only member with this name or, without a name, the node that was queried.
fn pick(layout: &LayoutReport, selector: Option<&str>) -> Result<NodeId, Failure> {
    let Some(name) = selector else {
        return Ok(layout.node_id);
    };
    let mut named = layout.nodes.iter().filter(|node| node.name == name);
    match (named.next(), named.next()) {
        (Some(node), None) => Ok(node.node_id),
        (Some(_), Some(_)) => {
            let message = format!("several members are named {name}");
            Err(Failure::new(Status::Usage, message)
                .hint("use its id; `ultrakv cluster layout` lists the ids"))
        }
        (None, _) => {
            let message = format!("no member is named {name}, and it is not a node id");
            Err(Failure::new(Status::Usage, message)
                .hint("`ultrakv cluster layout` lists the members with their names and ids"))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn member_can_be_selected_by_a_unique_name() {
        let node = |number, name: &str| NodeLayout {
            node_id: NodeId::from_u128(number),
            name: name.to_owned(),
            zone: String::new(),
            state: MemberState::Up,
            quota: 0,
            owned: 0,
            followers: 0,
            target_owned: 0,
            unsettled: 0,
        };
        let layout = LayoutReport {
            node_id: NodeId::from_u128(2),
            plan: 1,
            unsettled: 0,
            nodes: vec![node(1, "a"), node(2, "b"), node(3, "b")],
        };
        let picked = |selector| pick(&layout, selector).map_err(|failure| failure.status);
        assert_eq!(picked(None), Ok(NodeId::from_u128(2)));
        assert_eq!(picked(Some("a")), Ok(NodeId::from_u128(1)));
        assert_eq!(picked(Some("b")), Err(Status::Usage));
        assert_eq!(picked(Some("c")), Err(Status::Usage));
    }
}
