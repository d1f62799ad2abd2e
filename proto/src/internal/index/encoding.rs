//! Encodes the protocol's bodies with postcard.

use serde::Serialize;
use serde::de::DeserializeOwned;

/// Serializes a request or a response.
pub fn encode(message: &impl Serialize) -> Vec<u8> {
    let mut encoded = Vec::with_capacity(2_048);
    postcard::to_extend(message, &mut encoded).expect("the messages contain only types that postcard supports");
    encoded
}

/// Parses a request or a response. Returns `None` if the bytes are not such a message.
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    postcard::from_bytes(bytes).ok()
}
