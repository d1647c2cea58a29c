//! What an engine reports about itself, and what a node adds to that. `docs/reference/binary-protocol.md` specifies the fields.

use serde::{Deserialize, Serialize};

const TEXT_BYTES_MAX: usize = 160;
const OTHER_CACHES_MAX: usize = 8;

/// An engine's description of itself. Unknown fields are ignored, so that a later client can send more.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct EngineReport {
    /// Random for each run of its scheduler.
    pub id: String,
    /// Its host and process.
    pub name: String,
    /// The program and its version.
    pub version: String,
    /// The version of UltraKV's client.
    pub client_version: String,
    /// The name under which it serves its model.
    pub model: String,
    /// The GPUs or processes that compute for it.
    pub ranks: u32,
    /// How its blocks travel; `None` until it knows.
    pub transport: Option<String>,
    /// Why its loads are slower than they could be.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub slow_path: Option<String>,
    /// Equals the id in the metrics of the server that it is part of.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub server_id: Option<String>,
    /// The size of its own cache, if it saves late; otherwise 0.
    pub held_bytes: u64,
    /// Whether it evicts the pages of erased users.
    pub erases: bool,
    /// Its caches that no erasure reaches.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub other_caches: Vec<String>,
    /// Whether it has stored blocks without their user.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub lacks_users: bool,
    /// Whether this is its last report.
    #[serde(skip_serializing)]
    pub has_stopped: bool,
    /// Its counts since it started.
    pub tokens: EngineTokens,
}

/// An engine's counts of tokens.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct EngineTokens {
    /// Prompt tokens that it loaded from the cluster.
    pub loaded: u64,
    /// Prompt tokens that it computed; `None` if it does not know.
    pub computed: Option<u64>,
    /// The tokens of the new blocks that it should have saved.
    pub savable: u64,
    /// Those of them that the cluster took.
    pub saved: u64,
}

/// Whether an engine reports.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum EngineState {
    /// It has sent its last report.
    Stopped,
    /// It has reported lately.
    Up,
    /// It has not. This also stands for the states of later releases.
    #[default]
    #[serde(other)]
    Silent,
}

/// An engine, as a node knows it.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct EngineStatus {
    /// Its last report.
    #[serde(flatten)]
    pub report: EngineReport,
    /// The service of its token.
    pub service: String,
    /// Whether it reports.
    pub state: EngineState,
    /// The time since its last report.
    pub last_seen_ms: u64,
    /// Whether it has lately saved little of what it could.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub saves_little: bool,
}

impl EngineReport {
    /// The report with texts of bounded length, and without control characters.
    #[must_use]
    pub fn shortened(mut self) -> Self {
        self.other_caches.truncate(OTHER_CACHES_MAX);
        let required = [
            &mut self.id,
            &mut self.name,
            &mut self.version,
            &mut self.client_version,
            &mut self.model,
        ];
        let optional = [
            &mut self.transport,
            &mut self.slow_path,
            &mut self.server_id,
        ];
        let texts = required.into_iter().chain(optional.into_iter().flatten());
        texts.chain(&mut self.other_caches).for_each(shorten);
        self.other_caches.shrink_to_fit();
        self
    }
}

/// Bounds a client's text, and removes the control characters, which a terminal would obey.
pub(super) fn shorten(text: &mut String) {
    text.truncate(text.floor_char_boundary(TEXT_BYTES_MAX));
    text.retain(|letter| !letter.is_control());
    text.shrink_to_fit();
}
