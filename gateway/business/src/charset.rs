//! Reads the text of an upload or a reply, in the charset that its media type states.

use mime::{CHARSET, Mime};
use ultrakv_config::text::{self, TextError};

pub(crate) fn decode(bytes: &[u8], media_type: &str) -> Result<String, TextError> {
    let media_type = media_type.parse::<Mime>().ok();
    let charset = media_type.as_ref().and_then(|it| it.get_param(CHARSET));
    text::decode(bytes, charset.as_ref().map(mime::Name::as_str))
}
