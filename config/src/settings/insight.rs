//! The settings of what a node reports about requests: the reasons of misses, and traces.

/// What a node reports about requests.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InsightSettings {
    /// Whether misses get a reason, and hit rates are predicted for other capacities.
    pub explain_misses: bool,
    /// The outbound target that receives OpenTelemetry spans, if any.
    pub trace_target: Option<String>,
}

impl Default for InsightSettings {
    fn default() -> Self {
        Self {
            explain_misses: true,
            trace_target: None,
        }
    }
}
