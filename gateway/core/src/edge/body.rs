//! A response's body that keeps its request's spans: the server reads a body after the handler has returned.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use axum::body::{Body, Bytes, HttpBody};
use hyper::body::{Frame, SizeHint};

use super::spans::RequestSpan;

pub(super) struct TracedBody {
    pub(super) body: Body,
    /// Gives the request's ids to the lines that are logged while the body is read.
    pub(super) span: tracing::Span,
    pub(super) exported: Option<RequestSpan>,
}

impl HttpBody for TracedBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let this = self.get_mut();
        let _entered = this.span.enter();
        let frame = ready!(Pin::new(&mut this.body).poll_frame(context));
        if let Some(Err(error)) = &frame {
            tracing::warn!(code = "response_broken", %error, "a response broke off");
            if let Some(span) = &this.exported {
                span.mark_failed();
            }
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
