//! Bounds the bytes in the channel of a streaming response.

use tokio::sync::mpsc;

/// The capacity of a channel that [`send_sized`] bounds.
pub const STREAM_CHANNEL_ITEMS: usize = 64;
/// An item needs one free slot for this many bytes.
const BYTES_PER_FREE_SLOT: usize = 512;
/// The maximum size of a channel's items, apart from a single large one.
pub const STREAM_CHANNEL_BYTES: usize = BYTES_PER_FREE_SLOT * STREAM_CHANNEL_ITEMS * (STREAM_CHANNEL_ITEMS + 1) / 2;

/// Sends an item of `bytes`. The larger the item, the more slots must be free, and an item of 32 KiB
/// waits until the channel is empty. Returns false if the receiver was dropped.
pub async fn send_sized<T>(sender: &mpsc::Sender<T>, item: T, bytes: usize) -> bool {
    let free_slots = bytes.div_ceil(BYTES_PER_FREE_SLOT).clamp(1, sender.max_capacity());
    let Ok(mut permits) = sender.reserve_many(free_slots).await else { return false };

    permits.next().expect("at least one slot is reserved").send(item);
    true
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;

    #[test]
    fn channel_holds_many_small_items_or_one_large_item() {
        for (bytes, expected) in [(100, STREAM_CHANNEL_ITEMS), (16 * 1024, 33), (1024 * 1024, 1)] {
            let (sender, _receiver) = mpsc::channel(STREAM_CHANNEL_ITEMS);
            let sent = (0..100).take_while(|_| send_sized(&sender, (), bytes).now_or_never().is_some());
            assert_eq!(sent.count(), expected);
        }
    }
}
