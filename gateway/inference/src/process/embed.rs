//! Embeddings from the model servers, queued and charged like a client's request.

use serde::Deserialize;
use ultrakv_actors::clock::Deadline;
use ultrakv_gateway_core::auth::Caller;

use crate::backend::RawRequest;
use crate::process::{
    CacheControl, Extension, InferenceApi, KeepHints, Piece, Priority, ProcessError,
    ProcessRequest, Processor, Prompt, Sampling,
};

/// The most bytes of a response for each text: a vector of 8 192 numbers.
const VECTOR_BYTES_MAX: usize = 256 << 10;

#[derive(Deserialize)]
struct Embeddings {
    data: Vec<Embedding>,
}

#[derive(Deserialize)]
struct Embedding {
    #[serde(default)]
    index: usize,
    embedding: Vec<f32>,
}

impl Processor {
    /// The vector of each text, from a model of the servers. Only for model servers.
    pub async fn embed(
        &self,
        caller: &Caller,
        model: &str,
        texts: &[String],
        deadline: Deadline,
    ) -> Result<Vec<Vec<f32>>, ProcessError> {
        let failed = |reason: String| ProcessError::Model { reason };
        let servers = self.servers().ok_or(ProcessError::ServersAway)?;
        if !servers.serves(model).await? {
            return Err(failed(format!("no server lists the model `{model}`")));
        }
        let request = ProcessRequest {
            api: InferenceApi::Chat,
            prompt: Prompt::Text(String::new()),
            sampling: Sampling {
                tokens_max: Some(1),
                temperature: 1.0,
                top_p: 1.0,
                seed: None,
                stop: Vec::new(),
            },
            session_id: None,
            priority: Priority::Normal,
            cache_salt: None,
            cache: CacheControl::NoCache,
            hints: KeepHints::default(),
        };
        let extension = Extension::Relay(Box::new(RawRequest::for_embeddings(model, texts)));
        let stream = self.open_extended(caller, request, extension, deadline);
        let mut stream = stream.await?;
        let mut body = Vec::new();
        while let Piece::Bytes(bytes) = stream.next_piece().await? {
            body.extend(bytes);
            if body.len() > VECTOR_BYTES_MAX * texts.len() {
                return Err(failed("the embeddings are too large".to_owned()));
            }
        }
        let parsed = serde_json::from_slice::<Embeddings>(&body);
        let mut data = parsed.map_err(|error| failed(error.to_string()))?.data;
        data.sort_by_key(|it| it.index);
        if data.len() != texts.len() {
            return Err(failed(
                "the server returned another number of embeddings".to_owned(),
            ));
        }
        Ok(data.into_iter().map(|it| it.embedding).collect())
    }
}
