//! Gives the business services the sentence model that runs in this process.

use std::sync::Arc;

use ultrakv_gateway_business::service::SentenceModel;
use ultrakv_model::Encoder;

use super::ReservedListeners;

struct Embedded(Encoder);

impl SentenceModel for Embedded {
    fn name(&self) -> &str {
        self.0.name()
    }

    fn embed(&self, text: &str) -> Result<Vec<f32>, String> {
        self.0.embed(text).map_err(|error| error.to_string())
    }
}

impl ReservedListeners {
    /// Has the services compare the meaning of texts with this model.
    #[must_use]
    pub fn with_encoder(self, encoder: Encoder) -> Self {
        let catalogue = self
            .catalogue
            .with_sentence_model(Arc::new(Embedded(encoder)));
        Self { catalogue, ..self }
    }
}
