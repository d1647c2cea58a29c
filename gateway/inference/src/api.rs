//! The HTTP routes of inference: the `OpenAI` API and the native `process` route, with the request parsing that they share.

pub mod events;
pub mod fields;
pub mod openai;
pub mod process;
pub mod request_head;
