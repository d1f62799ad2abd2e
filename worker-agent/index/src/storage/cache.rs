//! Keeps verified copies of the most frequently read sections in memory.
//!
//! A read of a file costs a system call, a copy and a checksum, even if the page cache has the bytes. That
//! was half of a vector search's time. A read of a cached section is a slice.
//!
//! Readers only record their cost. [`SectionCache::refresh`] loads and evicts whole sections, so no search
//! waits for a load, and data beyond the budget is read from its file as before.

use super::sections::Section;
use parking_lot::{Mutex, MutexGuard, RwLock};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use tantivy::directory::OwnedBytes;

/// A system call costs as much as copying and verifying this many bytes.
pub(super) const SYSTEM_CALL_BYTES: usize = 8 << 10;
/// Each refresh removes this fraction of a section's heat, as a divisor.
const COOLING_DIVISOR: u64 = 32;
/// A section is forgotten when its heat falls below its size divided by this.
const MIN_HEAT_DIVISOR: u64 = 256;
/// A section is loaded when its reads have recently cost as much as this many loads.
const MIN_HEAT_PER_BYTE: f64 = 2.0;
/// A section replaces a cached one only if it is this many times hotter per byte.
const REPLACEMENT_FACTOR: f64 = 2.0;

/// The cache of one store.
#[derive(Debug, Default)]
pub(super) struct SectionCache {
    /// The sections whose heat is not 0.
    warm: Mutex<Vec<Weak<Section>>>,
}

/// The cache's part of a section.
#[derive(Debug, Default)]
pub(super) struct CacheSlot {
    /// The recent cost of the section's reads, in bytes, as if it were not cached.
    heat: AtomicU64,
    copy: RwLock<Option<OwnedBytes>>,
}

impl SectionCache {
    /// Adds the cost of some reads to a section's heat.
    pub(super) fn record(&self, section: &Arc<Section>, cost_bytes: usize) {
        if cost_bytes > 0 && section.slot.heat.fetch_add(cost_bytes as u64, Ordering::Relaxed) == 0 {
            self.warm().push(Arc::downgrade(section));
        }
    }

    /// Caches the sections with the most heat per byte that fit in the budget. Returns their total size.
    pub(super) fn refresh(&self, budget_bytes: u64) -> u64 {
        let mut candidates = self.cool();
        candidates.sort_by(|a, b| b.0.total_cmp(&a.0));

        // All evictions precede the loads, so that the copies never exceed the budget.
        let mut chosen = Vec::new();
        let mut free_bytes = budget_bytes;
        for (_, section) in candidates {
            match free_bytes.checked_sub(section.len() as u64) {
                Some(rest) => {
                    free_bytes = rest;
                    chosen.push(section);
                }
                None => section.slot.set(None),
            }
        }

        // A failed read marks the file as damaged, for its owner to find.
        for section in chosen.iter().filter(|section| section.slot.get().is_none()) {
            section.slot.set(section.read_all().ok().map(OwnedBytes::new));
        }

        budget_bytes - free_bytes
    }

    /// Lowers the heat of all sections. Returns those that deserve a copy, with their priority.
    fn cool(&self) -> Vec<(f64, Arc<Section>)> {
        let sections = std::mem::take(&mut *self.warm());

        let mut still_warm = Vec::new();
        let mut candidates = Vec::new();
        for section in sections.iter().filter_map(Weak::upgrade) {
            let heat = section.slot.cool(section.len() as u64 / MIN_HEAT_DIVISOR);
            if heat == 0 {
                section.slot.set(None);
                continue;
            }

            still_warm.push(Arc::downgrade(&section));
            let heat_per_byte = heat as f64 / section.len() as f64;
            if section.slot.get().is_some() {
                candidates.push((heat_per_byte * REPLACEMENT_FACTOR, section));
            } else if heat_per_byte >= MIN_HEAT_PER_BYTE {
                candidates.push((heat_per_byte, section));
            }
        }

        self.warm().append(&mut still_warm);
        candidates
    }

    fn warm(&self) -> MutexGuard<'_, Vec<Weak<Section>>> {
        self.warm.lock()
    }
}

impl CacheSlot {
    /// Returns the section's verified contents, if they are cached.
    pub(super) fn get(&self) -> Option<OwnedBytes> {
        self.copy.read().clone()
    }

    fn set(&self, copy: Option<OwnedBytes>) {
        // The previous copy is freed after the lock is released.
        let _previous = std::mem::replace(&mut *self.copy.write(), copy);
    }

    /// Lowers the heat, to 0 if it falls below `min_heat`, and returns it. The next reader that finds a 0
    /// registers the section again.
    fn cool(&self, min_heat: u64) -> u64 {
        let cooled =
            |heat: u64| Some(heat - heat.div_ceil(COOLING_DIVISOR)).filter(|heat| *heat >= min_heat).unwrap_or(0);
        let previous = self.heat.update(Ordering::Relaxed, Ordering::Relaxed, cooled);

        cooled(previous)
    }
}
