//! Tests that each inconsistent certificate folder gives its own error. Connections are tested with the transports.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use tempfile::TempDir;
use ultrakv_actors::{Clock, UnixMs};
use ultrakv_base::errors;
use ultrakv_wire::NodeId;

use super::*;

const DAY_MS: u64 = 86_400_000;

fn now() -> UnixMs {
    Clock::machine().unix()
}

fn cluster() -> ClusterName {
    ClusterName::parse("blue").unwrap()
}

/// An authority's folder and a node's folder made with it.
fn folders(node: u128) -> (TempDir, TempDir) {
    let (ca, out) = (TempDir::new().unwrap(), TempDir::new().unwrap());
    let (_, issued) = Authority::create(cluster(), now()).unwrap();
    Authority::write(ca.path(), &issued, false).unwrap();
    add_node(
        ca.path(),
        out.path(),
        &Subject::Node(NodeId::from_u128(node)),
        1,
    );
    (ca, out)
}

fn add_node(ca: &Path, out: &Path, subject: &Subject, days: u32) {
    let (authority, pem) = Authority::load(ca, now()).unwrap();
    let issued = authority.issue(subject, days, now()).unwrap();
    Credentials::write(out, &pem, &issued, true).unwrap();
}

fn code(folder: &Path, at: UnixMs) -> &'static str {
    let error = Credentials::load(folder, at).unwrap_err();
    assert!(!errors::hint(error.code()).is_empty() && !error.to_string().is_empty());
    error.code()
}

#[test]
fn names_are_read_back_and_other_spellings_are_not() {
    let node = NodeId::from_u128(0xab);
    let uri = Subject::Node(node).uri(&cluster());
    assert_eq!(uri, "ultrakv://blue/node/000000000000000000000000000000ab");
    assert_eq!(Subject::parse(&uri), Some((cluster(), Subject::Node(node))));
    for wrong in [
        "ultrakv://blue/node/ab",
        "ultrakv://blue/node/000000000000000000000000000000AB",
        "ultrakv://blue/node/+00000000000000000000000000000ab",
        "ultrakv://blue/node/000000000000000000000000000000ab/",
        "ultrakv://Blue/authority",
        "ultrakv:///authority",
        "https://blue/authority",
        "ultrakv://blue/authority/x",
    ] {
        assert_eq!(Subject::parse(wrong), None, "{wrong}");
    }
}

#[test]
fn a_folder_loads_and_its_files_are_for_the_owner_alone() {
    let (ca, out) = folders(7);
    let credentials = Credentials::load(out.path(), now()).unwrap();
    assert_eq!(credentials.node, NodeId::from_u128(7));
    assert_eq!(credentials.cluster, cluster());
    let identity = Identity::new(&credentials).unwrap();
    assert_eq!(identity.node(), credentials.node);
    for folder in [ca.path(), out.path()] {
        for file in fs::read_dir(folder).unwrap() {
            let mode = file.unwrap().metadata().unwrap().permissions().mode();
            assert_eq!(mode & 0o777, 0o600);
        }
    }
    assert!(!out.path().join(AUTHORITY_KEY).exists());
}

#[test]
fn nothing_is_overwritten_unless_forced() {
    let (ca, _out) = folders(7);
    let before = fs::read(ca.path().join(AUTHORITY_KEY)).unwrap();
    let (_, other) = Authority::create(cluster(), now()).unwrap();
    let refused = Authority::write(ca.path(), &other, false).unwrap_err();
    assert_eq!(refused.code(), "certs_exists");
    assert_eq!(fs::read(ca.path().join(AUTHORITY_KEY)).unwrap(), before);
    Authority::write(ca.path(), &other, true).unwrap();
    assert_ne!(fs::read(ca.path().join(AUTHORITY_KEY)).unwrap(), before);
}

#[test]
fn each_fault_has_its_own_error() {
    let (ca, out) = folders(7);
    let (other_ca, other) = folders(8);
    let key = out.path().join(NODE_KEY);

    assert_eq!(
        code(out.path(), UnixMs(now().0 + 2 * DAY_MS)),
        "certs_expired"
    );
    assert_eq!(code(out.path(), UnixMs(0)), "certs_not_yet_valid");

    fs::set_permissions(&key, fs::Permissions::from_mode(0o640)).unwrap();
    assert_eq!(code(out.path(), now()), "certs_key_too_open");
    fs::set_permissions(&key, fs::Permissions::from_mode(0o600)).unwrap();

    let own_key = fs::read(&key).unwrap();
    fs::write(&key, fs::read(other.path().join(NODE_KEY)).unwrap()).unwrap();
    assert_eq!(code(out.path(), now()), "certs_wrong_key");
    fs::write(&key, b"garbage").unwrap();
    assert_eq!(code(out.path(), now()), "certs_not_pem");
    fs::write(&key, own_key).unwrap();

    let ca_pem = out.path().join(AUTHORITY_CERT);
    fs::copy(other_ca.path().join(AUTHORITY_CERT), &ca_pem).unwrap();
    assert_eq!(code(out.path(), now()), "certs_wrong_authority");
    fs::copy(out.path().join(NODE_CERT), &ca_pem).unwrap();
    assert_eq!(code(out.path(), now()), "certs_wrong_subject");
    fs::remove_file(&ca_pem).unwrap();
    assert_eq!(code(out.path(), now()), "certs_missing");

    let client = Subject::Client(ClusterName::parse("dashboard").unwrap());
    add_node(ca.path(), out.path(), &client, 1);
    assert_eq!(code(out.path(), now()), "certs_wrong_subject");
}

#[test]
fn an_authority_loads_only_with_its_own_closed_key() {
    let (ca, _out) = folders(7);
    let (other, _other_out) = folders(8);
    let key = ca.path().join(AUTHORITY_KEY);
    let load = || Authority::load(ca.path(), now()).map(|_| ()).unwrap_err();
    fs::set_permissions(&key, fs::Permissions::from_mode(0o644)).unwrap();
    assert_eq!(load().code(), "certs_key_too_open");
    fs::set_permissions(&key, fs::Permissions::from_mode(0o600)).unwrap();
    fs::write(&key, fs::read(other.path().join(AUTHORITY_KEY)).unwrap()).unwrap();
    assert_eq!(load().code(), "certs_wrong_key");
}

#[test]
fn renewal_keeps_the_id_and_extends_an_expired_authority() {
    let (ca, out) = folders(7);
    let running = Identity::new(&Credentials::load(out.path(), now()).unwrap()).unwrap();
    let ca_expiry = running.authority_expiry();
    Credentials::renew(ca.path(), out.path(), 90, now()).unwrap();
    assert!(running.reload(out.path(), now()).unwrap());
    assert!(!running.reload(out.path(), now()).unwrap());
    assert!(running.node_expiry() > Some(UnixMs(now().0 + 89 * DAY_MS)));
    assert_eq!(running.authority_expiry(), ca_expiry);

    let later = UnixMs(now().0 + 4000 * DAY_MS);
    assert_eq!(code(out.path(), later), "certs_expired");
    let renewed = Credentials::renew(ca.path(), out.path(), 90, later).unwrap();
    assert_eq!(renewed.node, NodeId::from_u128(7));
    assert!(Authority::load(ca.path(), later).is_ok());
    assert!(running.reload(out.path(), later).unwrap());
    assert!(running.authority_expiry() > running.node_expiry());
}

#[test]
fn another_authority_does_not_renew_a_folder() {
    let ((_ca, out), (other_ca, _other)) = (folders(7), folders(8));
    let before = fs::read(out.path().join(NODE_CERT)).unwrap();
    let refused = Credentials::renew(other_ca.path(), out.path(), 90, now()).unwrap_err();
    assert_eq!(refused.code(), "certs_wrong_authority");
    assert_eq!(fs::read(out.path().join(NODE_CERT)).unwrap(), before);
}

#[test]
fn a_running_node_keeps_its_certificate_when_the_files_are_unusable() {
    let ((ca, out), (other_ca, _other)) = (folders(7), folders(8));
    let running = Identity::new(&Credentials::load(out.path(), now()).unwrap()).unwrap();
    let before = running.node_expiry();
    let refusal = || running.reload(out.path(), now()).unwrap_err().code();
    let node = |id| Subject::Node(NodeId::from_u128(id));

    let old_key = fs::read(out.path().join(NODE_KEY)).unwrap();
    add_node(ca.path(), out.path(), &node(7), 90);
    fs::write(out.path().join(NODE_KEY), old_key).unwrap();
    assert_eq!(refusal(), "certs_wrong_key");
    fs::write(
        out.path().join(NODE_CERT),
        "-----BEGIN CERTIFICATE-----\nMII",
    )
    .unwrap();
    assert_eq!(refusal(), "certs_not_pem");
    add_node(ca.path(), out.path(), &node(8), 90);
    assert_eq!(refusal(), "certs_wrong_subject");
    add_node(other_ca.path(), out.path(), &node(7), 90);
    assert_eq!(refusal(), "certs_wrong_authority");
    assert_eq!(running.node_expiry(), before);
}
