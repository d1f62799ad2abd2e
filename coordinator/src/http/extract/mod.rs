//! Extractors that parse and validate the parts of a request.

pub(crate) mod json;
pub(crate) mod request_options;
pub(crate) mod session_token;
pub(crate) mod uri;
