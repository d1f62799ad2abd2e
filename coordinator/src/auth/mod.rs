//! API key generation ([`NewApiKey`]) and request authorization ([`authorize`]).
//!
//! The catalog stores only a digest of each key, never the secret. The HTTP layer decides which
//! access level each route requires.

mod authorize;
mod first_key;
mod token;

pub use authorize::{ApiCaller, AuthError, authorize, check_anonymous_access};
pub(crate) use first_key::FirstKey;
pub use token::NewApiKey;
