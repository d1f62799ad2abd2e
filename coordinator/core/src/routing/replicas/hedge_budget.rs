//! A token bucket that limits hedged reads: slow reads that are also sent to a second replica.

/// The number of reads that earn one hedge.
const READS_PER_HEDGE: u32 = 10;
/// The burst size. A replica that stops responding delays all of its in-flight reads at once.
const MAX_SAVED_HEDGES: u32 = 20;

/// Limits the rate of hedged reads, so that an overloaded replica does not cause all of its work to
/// be duplicated on another one.
#[derive(Debug, Clone, Default)]
pub struct HedgeBudget {
    /// Each read earns one credit, and a hedge costs `READS_PER_HEDGE` credits.
    credits: u32,
}

impl HedgeBudget {
    /// Credits the budget for a read that has started.
    pub fn record_read(&mut self) {
        self.credits = (self.credits + 1).min(MAX_SAVED_HEDGES * READS_PER_HEDGE);
    }

    /// Spends one hedge and returns true, or returns false if the budget is exhausted.
    pub fn try_spend(&mut self) -> bool {
        let has_credits = self.credits >= READS_PER_HEDGE;
        if has_credits {
            self.credits -= READS_PER_HEDGE;
        }
        has_credits
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn at_most_one_read_in_ten_is_hedged() {
        let mut budget = HedgeBudget::default();
        assert!(!budget.try_spend(), "the budget starts empty");
        let mut hedged = 0;
        for _ in 0..1_000 {
            budget.record_read();
            hedged += u32::from(budget.try_spend());
        }
        assert_eq!(hedged, 100);
    }

    #[test]
    fn saved_hedges_are_capped() {
        let mut budget = HedgeBudget::default();
        (0..100_000).for_each(|_| budget.record_read());
        let hedged = (0..1_000).filter(|_| budget.try_spend()).count();
        assert_eq!(hedged, MAX_SAVED_HEDGES as usize);
    }
}
