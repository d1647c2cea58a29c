//! Streams a request body of known length, without buffering all of it.

use std::future::poll_fn;
use std::task::{Context, Poll, ready};

use axum::body::{BodyDataStream, Bytes, HttpBody as _};
use axum::extract::{FromRequest as _, Request};
use futures::StreamExt as _;
use ultrakv_base::{to_u64, to_usize};

use super::{Body, body_broken, is_encoded};
use crate::auth::signature;
use crate::limits::{BodyGate, discard};
use crate::problem::Problem;

/// A body that is being read. Its unread rest is discarded on drop, so that the sender can read a refusal.
#[derive(Debug)]
pub struct Streamed {
    left_bytes: u64,
    piece: Bytes,
    rest: Option<BodyDataStream>,
    whole: Option<Body>,
}

impl Streamed {
    /// Starts to read a body. It is read whole first if it has at most `whole_bytes_max` bytes, if its length is not
    /// declared, or if it is signed, since a signature is checked at the end.
    pub async fn open(request: Request, whole_bytes_max: u64) -> Result<Self, Problem> {
        let headers = request.headers();
        let is_plain = !is_encoded(headers) && !signature::is_signed(headers);
        let gate = request.extensions().get::<BodyGate>().cloned();
        let length = request.body().size_hint().exact();
        if let (Some(gate), Some(length)) = (gate, length)
            && (is_plain && length > whole_bytes_max || gate.check(length).is_err())
        {
            let streamed = Self {
                left_bytes: length,
                piece: Bytes::new(),
                rest: Some(request.into_body().into_data_stream()),
                whole: None,
            };
            return gate.check(length).map(|()| streamed);
        }
        let whole = Body::from_request(request, &()).await?;
        Ok(Self {
            left_bytes: to_u64(whole.bytes.len()),
            piece: whole.bytes.clone(),
            rest: None,
            whole: Some(whole),
        })
    }

    /// The number of the body's bytes that were not read yet.
    #[must_use]
    pub const fn left_bytes(&self) -> u64 {
        self.left_bytes
    }

    /// All of the body, if it was read whole.
    #[must_use]
    pub fn whole(&self) -> Option<&Bytes> {
        self.whole.as_ref().map(|body| &body.bytes)
    }

    /// Polls for the body's next bytes: at least one, and at most `bytes_max`. With 0 it only waits until some have arrived.
    ///
    /// # Errors
    /// 400 if the body has ended or its connection is lost.
    pub fn poll_next(
        &mut self,
        context: &mut Context<'_>,
        bytes_max: usize,
    ) -> Poll<Result<Bytes, Problem>> {
        while self.piece.is_empty() {
            let next = match &mut self.rest {
                Some(rest) => ready!(rest.poll_next_unpin(context)),
                None => None,
            };
            let next = next.unwrap_or_else(|| Err(axum::Error::new("the body has ended")));
            self.piece = next.map_err(|error| body_broken(&error))?;
        }
        let bytes = self.piece.split_to(bytes_max.min(self.piece.len()));
        let length = to_u64(bytes.len());
        self.left_bytes = self.left_bytes.saturating_sub(length);
        Poll::Ready(Ok(bytes))
    }

    /// Reads the next `length` bytes of the body.
    pub async fn read(&mut self, length: usize) -> Result<Vec<u8>, Problem> {
        let mut bytes = Vec::with_capacity(length);
        while bytes.len() < length {
            let missing = length - bytes.len();
            bytes.extend(poll_fn(|context| self.poll_next(context, missing)).await?);
        }
        Ok(bytes)
    }

    /// Discards bytes until only `left_bytes` are left.
    pub async fn skip_to(&mut self, left_bytes: u64) -> Result<(), Problem> {
        while self.left_bytes > left_bytes {
            let surplus = to_usize(self.left_bytes - left_bytes);
            poll_fn(|context| self.poll_next(context, surplus)).await?;
        }
        Ok(())
    }
}

impl Drop for Streamed {
    fn drop(&mut self) {
        if let Some(rest) = self.rest.take()
            && self.left_bytes > 0
        {
            discard(axum::body::Body::from_stream(rest));
        }
    }
}
