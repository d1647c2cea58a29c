//! Tests of tokens and quotas on a single node, and of their propagation to all members.

use crate::ClusterHandle;
use crate::storage::Folders;
use std::assert_matches;

use ultrakv_actors::{Node, NodePlan};
use ultrakv_cache::Budget;

use super::*;
use crate::plan::ClusterPlan;
use crate::tests::members::{Member, Members, until};

const DIGEST: TokenDigest = TokenDigest([7; 32]);

fn grant(name: &str, expires_unix_ms: Option<u64>) -> TokenGrant {
    TokenGrant {
        name: name.to_owned(),
        scopes: ["a:read".to_owned()].into(),
        expires_unix_ms,
    }
}

/// Returns the token's status on a member once it is not `Unsure`. A member that a busy machine stalled for seconds is briefly
/// `Unsure`.
async fn token_status(member: &Member) -> TokenStatus {
    let mut token_status = TokenStatus::Unsure;
    until("a member hears of a majority", || {
        token_status = member.cluster.admin().token(&DIGEST);
        token_status != TokenStatus::Unsure
    })
    .await;
    token_status
}

#[tokio::test]
async fn single_node_keeps_tokens_and_quotas() {
    let node = Node::start(NodePlan::host(Budget::of_bytes(1 << 20), 4096, 1));
    let node = node.await.unwrap();
    let plan = ClusterPlan {
        node_name: "one".to_owned(),
        version: "1.2.3".to_owned(),
        services: [("a".to_owned(), None)].into(),
        storages: [].into(),
        quotas: [].into(),
        member: None,
        reports: None,
    };
    let one = ClusterHandle::start(plan, Folders::default(), &node)
        .await
        .unwrap();
    let deadline = one.clock().deadline(Duration::from_secs(60));
    assert_eq!(one.admin().token(&DIGEST), TokenStatus::Unknown);

    one.admin()
        .token_set(DIGEST, grant("ci", None), deadline)
        .await
        .unwrap();
    let TokenStatus::Valid(token) = one.admin().token(&DIGEST) else {
        panic!("the token is not valid");
    };
    assert_eq!((token.name.as_str(), token.scopes.len()), ("ci", 1));
    // Setting a token again replaces its whole grant.
    one.admin()
        .token_set(DIGEST, grant("old", Some(1)), deadline)
        .await
        .unwrap();
    let expired =
        |token_status| matches!(token_status, TokenStatus::Expired(token) if token.name == "old");
    assert!(expired(one.admin().token(&DIGEST)));
    assert_eq!(one.admin().tokens().len(), 1);
    assert_eq!(one.admin().token_remove(DIGEST, deadline).await, Ok(true));
    assert_eq!(one.admin().token_remove(DIGEST, deadline).await, Ok(false));
    assert_eq!(one.admin().token(&DIGEST), TokenStatus::Unknown);
    let nameless = one
        .admin()
        .token_set(DIGEST, grant("", None), deadline)
        .await;
    assert_eq!(nameless.unwrap_err().code(), "metadata_field");

    let quota = |bytes_max| QuotaRecord {
        bytes_max: Some(bytes_max),
        ..QuotaRecord::default()
    };
    for bytes_max in [1, 2] {
        one.admin()
            .quota_set("a", Some(quota(bytes_max)), deadline)
            .await
            .unwrap();
        assert_eq!(one.admin().quota("a").bytes_max, Some(bytes_max));
    }
    let unknown = one
        .admin()
        .quota_set("nobody", Some(quota(1)), deadline)
        .await;
    assert_eq!(unknown.unwrap_err().code(), "unknown_service");
    assert_eq!(one.admin().quotas().len(), 1);
    one.admin().quota_set("a", None, deadline).await.unwrap();
    assert_eq!(one.admin().quota("a"), QuotaRecord::default());
}

#[tokio::test(flavor = "multi_thread")]
async fn token_creation_and_revocation_reach_every_member_before_returning() {
    let cluster = Members::start(2).await;
    let [one, other] = &cluster.members[..] else {
        panic!("two members");
    };
    for round in 0..5 {
        let name = format!("round {round}");
        one.cluster
            .admin()
            .token_set(DIGEST, grant(&name, None), cluster.deadline())
            .await
            .unwrap();
        for member in [one, other] {
            let token_status = token_status(member).await;
            assert_matches!(&token_status, TokenStatus::Valid(token) if token.name == name);
        }
        let removed = other
            .cluster
            .admin()
            .token_remove(DIGEST, cluster.deadline());
        assert_eq!(removed.await, Ok(true));
        for member in [one, other] {
            assert_eq!(token_status(member).await, TokenStatus::Unknown);
        }
    }

    // Without the founder, the other member has no majority. Soon it reports every token as `Unsure`, neither valid nor unknown.
    let stopped = cluster.deadline();
    one.cluster.shut_down(stopped).await;
    until("the metadata lease ends", || {
        !other.cluster.admin().metadata_fresh()
    })
    .await;
    assert_eq!(other.cluster.admin().token(&DIGEST), TokenStatus::Unsure);
}
