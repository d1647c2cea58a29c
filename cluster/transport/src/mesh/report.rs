//! The report actor: the only kind of actor that a node exposes to its peers. It returns a report as opaque bytes.

use std::sync::Arc;

use ractor::{Actor, ActorProcessingErr, ActorRef, RpcReplyPort};
use ractor_cluster::RactorClusterMessage;

use super::StatsReporter;

/// The longest report; a peer ends a session over a message of twice this.
pub(super) const REPORT_BYTES_MAX: usize = 1024 * 1024;

/// The report actor's messages.
#[derive(RactorClusterMessage)]
pub(super) enum ReportMsg {
    /// Requests this node's encoded report.
    #[rpc]
    Report(RpcReplyPort<Vec<u8>>),
}

pub(super) struct ReportActor {
    pub(super) reporter: Arc<StatsReporter>,
}

impl Actor for ReportActor {
    type Msg = ReportMsg;
    type State = ();
    type Arguments = String;

    async fn pre_start(
        &self,
        myself: ActorRef<Self::Msg>,
        group: String,
    ) -> Result<(), ActorProcessingErr> {
        ractor::pg::join(group, vec![myself.get_cell()]);
        Ok(())
    }

    async fn handle(
        &self,
        _myself: ActorRef<Self::Msg>,
        message: Self::Msg,
        _state: &mut (),
    ) -> Result<(), ActorProcessingErr> {
        let ReportMsg::Report(reply) = message;
        // Requests that timed out behind a slow report are skipped, so the mailbox cannot grow.
        if reply.is_closed() {
            return Ok(());
        }
        let report = (self.reporter)().await;
        if report.len() > REPORT_BYTES_MAX {
            // Without a reply the requester times out, whereas an oversized reply would end the session.
            tracing::error!(
                code = "report_too_long",
                bytes = report.len(),
                "this node's report is too long"
            );
            return Ok(());
        }
        // The requester may have given up.
        drop(reply.send(report.to_vec()));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use ractor::Message as _;
    use ractor::message::SerializedMessage;

    use super::*;

    #[tokio::test]
    async fn the_request_keeps_its_golden_bytes() {
        let (reply, _response) = ractor::concurrency::oneshot();
        let sent = ReportMsg::Report(reply.into()).serialize();
        let Ok(SerializedMessage::Call { variant, args, .. }) = sent else {
            panic!("not a call");
        };
        crate::golden::check_bytes("mesh.request", &[variant.into_bytes(), args].concat());
    }
}
