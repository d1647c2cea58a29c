//! Loads a JWT issuer's keys from a file or a JWKS URL.
//!
//! Fetched keys stay in use while the URL is unreachable. They are refreshed periodically and when a token names an unknown
//! key. Such tokens wait for that fetch, and cause at most one per [`PAUSE`].

use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use futures::FutureExt as _;
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;
use ultrakv_base::to_u64;

use super::keys::{BYTES_MAX, KeySet, KeysError};
use crate::reloadable::Reloadable;

/// The interval of the periodic key refresh.
const FETCH_EVERY: Duration = Duration::from_secs(600);
/// The pause after a fetch of the JWT issuer's keys that failed or that a token caused; shorter in tests.
pub(super) const PAUSE: Duration = Duration::from_millis(if cfg!(test) { 50 } else { 10_000 });
/// The timeout of one fetch of the JWT issuer's keys.
const FETCH_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a request waits for a fetch of the JWT issuer's keys; in tests, longer than the busiest machine takes.
const WAIT_MAX: Duration = Duration::from_secs(if cfg!(test) { 60 } else { 3 });

/// The source of an issuer's keys: a file or a URL.
pub(super) enum Source {
    File(Arc<Reloadable<KeySet>>),
    Address(Arc<Fetched>),
}

/// Keys fetched from a JWKS URL.
pub(super) struct Fetched {
    address: reqwest::Url,
    client: reqwest::Client,
    keys: ArcSwap<KeySet>,
    missed: Notify,
    /// Whether fetching the issuer's keys is paused. Sent after every fetch, changed or not.
    paused: watch::Sender<bool>,
}

impl Source {
    /// Creates a source of JWT verification keys from an `https://` URL or a file path.
    ///
    /// # Errors
    /// [`KeysError`]. A URL that is not yet reachable is not an error.
    pub(super) fn new(text: &str) -> Result<Self, KeysError> {
        if !text.contains("://") {
            let path = PathBuf::from(text);
            let files = vec![path.clone()];
            let read = move || {
                let bytes_max = to_u64(BYTES_MAX);
                let text = ultrakv_config::text::read(&path, bytes_max).map_err(|error| {
                    KeysError::Unreadable {
                        path: path.clone(),
                        reason: error.to_string(),
                    }
                })?;
                KeySet::parse(text.as_bytes())
            };
            return Reloadable::new("auth.jwt_keys", files, read).map(Self::File);
        }
        let refused = |error: &dyn fmt::Display| KeysError::NoKey(error.to_string());
        let address = reqwest::Url::parse(text).map_err(|error| refused(&error))?;
        let is_here = matches!(
            address.host_str(),
            Some("localhost" | "127.0.0.1" | "[::1]")
        );
        if address.scheme() != "https" && !is_here {
            return Err(KeysError::Plain);
        }
        let mut client = reqwest::Client::builder()
            .http1_only()
            // Fetches are rare, and the issuer may be closing an idle connection.
            .pool_max_idle_per_host(0)
            .timeout(FETCH_TIMEOUT)
            .redirect(reqwest::redirect::Policy::none());
        if is_here {
            client = client.no_proxy();
        }
        if address.scheme() != "https" {
            // Plain HTTP needs no system certificates, which small images lack.
            client = client.tls_certs_only([]);
        }
        let client = client.build().map_err(|error| refused(&error))?;
        Ok(Self::Address(Arc::new(Fetched {
            address,
            client,
            keys: ArcSwap::default(),
            missed: Notify::new(),
            paused: watch::Sender::new(false),
        })))
    }

    /// The JWT issuer's current keys; empty before the first successful fetch.
    pub(super) fn now(&self) -> Arc<KeySet> {
        match self {
            Self::File(file) => file.now(),
            Self::Address(fetched) => fetched.keys.load_full(),
        }
    }

    /// Requests a fetch of the JWT issuer's keys, because a key is missing.
    pub(super) fn request_refresh(&self) {
        if let Self::Address(fetched) = self {
            fetched.missed.notify_one();
        }
    }

    /// Fetches the JWT issuer's keys and waits, unless the current keys suffice. Returns at once while fetching is paused.
    pub(super) async fn refresh_unless(&self, suffice: impl Fn(&KeySet) -> bool) {
        let Self::Address(fetched) = self else { return };
        let mut paused = fetched.paused.subscribe();
        let refreshed = async {
            // A periodic fetch that was already under way may be older than the key; then a second one follows.
            loop {
                let is_paused = *paused.borrow_and_update();
                if is_paused || suffice(&self.now()) {
                    return;
                }
                self.request_refresh();
                if paused.changed().await.is_err() {
                    return;
                }
            }
        };
        // After the timeout, the token is checked against the keys at hand.
        let _ = tokio::time::timeout(WAIT_MAX, refreshed).await;
    }

    /// Keeps the keys up to date with their source, until `stop` is cancelled.
    pub(super) fn follow(&self, stop: CancellationToken) {
        match self {
            Self::File(file) => file.follow(stop),
            Self::Address(fetched) => {
                let fetched = Arc::clone(fetched);
                let run = async move { stop.run_until_cancelled(fetched.run()).await };
                drop(tokio::spawn(run));
            }
        }
    }
}

impl Fetched {
    async fn run(&self) {
        let mut pauses = false;
        loop {
            // This fetch serves all refresh requests so far.
            let _ = self.missed.notified().now_or_never();
            match self.fetch().await {
                Ok(keys) => self.keys.store(Arc::new(keys)),
                Err(reason) => {
                    pauses = true;
                    tracing::warn!(code = "jwt_keys_unavailable", address = %self.address, reason, "cannot fetch the JWT keys");
                }
            }
            self.paused.send_replace(pauses);
            if pauses {
                tokio::time::sleep(PAUSE).await;
                self.paused.send_replace(false);
            }
            // Wait for a refresh request or the next periodic refresh.
            let missed = tokio::time::timeout(FETCH_EVERY, self.missed.notified());
            pauses = missed.await.is_ok();
        }
    }

    async fn fetch(&self) -> Result<KeySet, String> {
        let result = self.client.get(self.address.clone()).send().await;
        let mut response = result
            .and_then(reqwest::Response::error_for_status)
            .map_err(|error| error.to_string())?;
        let mut bytes = Vec::new();
        while let Some(piece) = response.chunk().await.map_err(|error| error.to_string())? {
            if bytes.len() + piece.len() > BYTES_MAX {
                return Err(format!("the key set is larger than {BYTES_MAX} bytes"));
            }
            bytes.extend_from_slice(&piece);
        }
        KeySet::parse(&bytes).map_err(|error| error.to_string())
    }
}

impl fmt::Debug for Source {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::File(file) => file.fmt(formatter),
            Self::Address(fetched) => formatter.write_str(fetched.address.as_str()),
        }
    }
}
