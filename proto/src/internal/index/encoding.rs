//! Encodes the protocol's bodies with postcard.

use serde::Serialize;
use serde::de::DeserializeOwned;

/// Serializes a request or a response.
pub fn encode(message: &impl Serialize) -> Vec<u8> {
    postcard::to_extend(message, Vec::with_capacity(2_048))
        .expect("the messages contain only types that postcard supports")
}

/// Parses a request or a response. Returns `None` if the bytes are not such a message.
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    postcard::from_bytes(bytes).ok()
}
