//! FastScan: computes a query's inner product with the 1-bit codes of 32 rows at once.
//!
//! Four sign bits index a 16-entry table of precomputed partial sums. A byte shuffle (`vpshufb` on
//! AVX2, `tbl` on NEON) performs that lookup for all rows of a block in one or two instructions.

use super::quantizer::{EncodedVector, RowFactors};
use fearless_simd::prelude::*;
use fearless_simd::{f32x8, u8x16, u8x32, u16x16, u32x8};

/// The number of rows in a block.
pub(crate) const BLOCK_ROWS: usize = 32;
/// The largest table entry. Four entries can be added without overflowing a byte. The rounding
/// error is about 5 % of the code's own error, and independent of it.
const MAX_ENTRY: f32 = 63.0;
/// The number of columns whose entries can be added without overflowing 16 bits.
const COLUMNS_PER_FLUSH: usize = 512;

/// Eight dimensions of a block: byte `i` holds the sign bits of row `i`.
pub(super) type SignColumn = [u8; BLOCK_ROWS];

/// The factors that the 1-bit scan reads, transposed for SIMD: `along`, `squared_norm`, and the scale
/// and the error of the 1-bit code.
type BlockFactors = [[f32; BLOCK_ROWS]; 4];

/// The 1-bit codes of up to 32 rows. A row's position is its *lane*.
#[derive(Debug)]
pub(crate) struct Block {
    factors: BlockFactors,
    signs: Vec<SignColumn>,
}

/// A [`Block`] in a page of a file.
#[derive(Debug)]
pub(crate) struct StoredBlock<'a> {
    pub(super) factors: BlockFactors,
    pub(super) signs: &'a [SignColumn],
}

impl Block {
    /// Creates an empty block for 4-bit codes of this size.
    pub(crate) fn new(code_bytes: usize) -> Self {
        Self { factors: BlockFactors::default(), signs: vec![[0; BLOCK_ROWS]; code_bytes / 4] }
    }

    /// Returns the total size of [`Self::as_bytes`].
    pub(crate) fn stored_bytes(code_bytes: usize) -> usize {
        size_of::<BlockFactors>() + code_bytes / 4 * size_of::<SignColumn>()
    }

    pub(crate) fn set(&mut self, lane: usize, vector: &EncodedVector) {
        let RowFactors { along, squared_norm, coarse, .. } = vector.factors;
        for (lanes, value) in self.factors.iter_mut().zip([along, squared_norm, coarse.scale, coarse.error]) {
            lanes[lane] = value;
        }

        pack_signs(&vector.code, &mut self.signs, lane);
    }

    /// Copies a row from another block.
    pub(crate) fn copy(&mut self, lane: usize, source: &StoredBlock<'_>, source_lane: usize) {
        self.factors.iter_mut().zip(&source.factors).for_each(|(to, from)| to[lane] = from[source_lane]);
        self.signs.iter_mut().zip(source.signs).for_each(|(to, from)| to[lane] = from[source_lane]);
    }

    /// Returns the parts of the stored form.
    pub(crate) fn as_bytes(&self) -> [&[u8]; 2] {
        [bytemuck::bytes_of(&self.factors), self.signs.as_flattened()]
    }
}

impl<'a> StoredBlock<'a> {
    #[inline(always)]
    pub(crate) fn new(bytes: &'a [u8]) -> Self {
        let (factors, signs) = bytes.split_at(size_of::<BlockFactors>());

        Self { factors: bytemuck::pod_read_unaligned(factors), signs: signs.as_chunks().0 }
    }
}

/// Extracts the sign bits of a 4-bit code into the row `lane` of a block.
fn pack_signs(code: &[u8], block: &mut [SignColumn], lane: usize) {
    debug_assert_eq!(code.len(), 4 * block.len(), "the block is sized for this code");

    // The multiplication gathers the lowest bit of each byte in the top byte.
    let gather = |word: u64| ((word & 0x0101_0101_0101_0101).wrapping_mul(0x0102_0408_1020_4080) >> 56) as u8;

    let (low, high) = block.split_at_mut(block.len() / 2);
    for ((bytes, low), high) in code.as_chunks::<8>().0.iter().zip(low).zip(high) {
        let word = u64::from_le_bytes(*bytes);
        low[lane] = gather(word >> 3);
        high[lane] = gather(word >> 7);
    }
}

/// A query's lookup tables. A row's inner product is its sum of entries times `step`, plus `offset`.
#[derive(Debug)]
pub(super) struct LookupTables {
    /// One table for every four dimensions.
    tables: Vec<[u8; 16]>,
    step: f32,
    offset: f32,
}

impl LookupTables {
    /// Builds the tables for a rotated query, whose length is a multiple of 16.
    pub(super) fn new(query: &[f32]) -> Self {
        debug_assert!(query.len().is_multiple_of(16), "the scan reads 4 tables at a time");

        let groups = query.as_chunks::<4>().0;
        let magnitude = |group: &[f32; 4]| group.iter().map(|value| value.abs()).sum::<f32>();
        let step = (2.0 * groups.iter().map(magnitude).fold(0.0, f32::max) / MAX_ENTRY).max(f32::MIN_POSITIVE);

        let table = |group: &[f32; 4]| {
            let bias = magnitude(group) / step + 0.5;
            let group = group.map(|value| value / step);
            std::array::from_fn(|signs| {
                let signed = |bit: usize| if signs >> bit & 1 == 1 { group[bit] } else { -group[bit] };
                (bias + signed(0) + signed(1) + signed(2) + signed(3)) as u8
            })
        };

        let offset = -groups.iter().map(magnitude).sum::<f32>();
        Self { tables: groups.iter().map(table).collect(), step, offset }
    }

    /// Returns the inner product of the query with each row's vector of signs, eight rows per element.
    #[inline(always)]
    pub(super) fn products<S: Simd>(&self, simd: S, block: &[SignColumn]) -> [f32x8<S>; 4] {
        let mut totals = [u32x8::splat(simd, 0); 4];
        for (columns, tables) in block.chunks(COLUMNS_PER_FLUSH).zip(self.tables.chunks(2 * COLUMNS_PER_FLUSH)) {
            let mut first_rows = u16x16::splat(simd, 0);
            let mut last_rows = u16x16::splat(simd, 0);

            for (columns, tables) in columns.as_chunks::<2>().0.iter().zip(tables.as_chunks::<4>().0) {
                let sum = look_up(simd, &columns[0], &tables[0], &tables[1])
                    + look_up(simd, &columns[1], &tables[2], &tables[3]);
                let (first, last) = sum.widen();
                first_rows += first;
                last_rows += last;
            }

            let (a, b) = first_rows.widen();
            let (c, d) = last_rows.widen();
            totals = [totals[0] + a, totals[1] + b, totals[2] + c, totals[3] + d];
        }

        let mut products = [f32x8::splat(simd, 0.0); 4];
        for (product, total) in products.iter_mut().zip(totals) {
            *product = total.cast_signed().to_float::<f32x8<S>>() * self.step + self.offset;
        }
        products
    }

    /// The scalar reference implementation of [`Self::products`].
    #[cfg(test)]
    fn products_scalar(&self, block: &[SignColumn]) -> [f32; BLOCK_ROWS] {
        std::array::from_fn(|lane| {
            let entries = block.iter().zip(self.tables.as_chunks::<2>().0).map(|(column, [low, high])| {
                u32::from(low[usize::from(column[lane] & 15)]) + u32::from(high[usize::from(column[lane] >> 4)])
            });
            entries.sum::<u32>() as f32 * self.step + self.offset
        })
    }
}

#[inline(always)]
fn look_up<S: Simd>(simd: S, column: &SignColumn, low_table: &[u8; 16], high_table: &[u8; 16]) -> u8x32<S> {
    let signs = u8x32::load_array_ref(simd, column);
    let low_table = u8x32::block_splat(u8x16::load_array_ref(simd, low_table));
    let high_table = u8x32::block_splat(u8x16::load_array_ref(simd, high_table));
    low_table.swizzle_dyn_within_blocks(signs & 15) + high_table.swizzle_dyn_within_blocks(signs >> 4)
}

/// Iterates over the numbers of the rows whose bits are set in a block's `mask`.
#[inline(always)]
pub(crate) fn rows_of(block: usize, mut mask: u32) -> impl Iterator<Item = usize> {
    std::iter::from_fn(move || {
        let lane = (mask != 0).then(|| mask.trailing_zeros() as usize)?;
        mask &= mask - 1;

        Some(block * BLOCK_ROWS + lane)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use fearless_simd::{Level, dispatch};
    use proptest::prelude::{ProptestConfig, any, prop_assert, prop_assert_eq, prop_oneof, proptest};
    use rand::rngs::Xoshiro256PlusPlus;
    use rand::{RngExt, SeedableRng};

    fn simd_products(level: Level, tables: &LookupTables, block: &[SignColumn]) -> Vec<f32> {
        dispatch!(level, simd => tables.products(simd, block).iter().flat_map(|rows| rows.to_array()).collect())
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        fn simd_equals_scalar_and_approximates_the_exact_product(
            words in prop_oneof![1_usize..16, 60_usize..=250],
            seed in any::<u64>(),
        ) {
            let dimensions = 64 * words;
            let mut rng = Xoshiro256PlusPlus::seed_from_u64(seed);
            let query: Vec<f32> = (0..dimensions).map(|_| rng.random_range(-1.0..1.0)).collect();
            let codes: Vec<Vec<u8>> =
                (0..BLOCK_ROWS).map(|_| (0..dimensions / 2).map(|_| rng.random()).collect()).collect();
            let mut block = vec![[0; BLOCK_ROWS]; dimensions / 8];
            codes.iter().enumerate().for_each(|(lane, code)| pack_signs(code, &mut block, lane));

            let tables = LookupTables::new(&query);
            let scalar = tables.products_scalar(&block);
            for level in [Level::new(), Level::baseline()] {
                prop_assert_eq!(simd_products(level, &tables, &block), scalar);
            }
            let norm = query.iter().map(|value| value * value).sum::<f32>().sqrt();
            for (code, product) in codes.iter().zip(scalar) {
                let positive = code.iter().map(|byte| byte & 0x08 != 0).chain(code.iter().map(|byte| byte & 0x80 != 0));
                let exact: f32 =
                    positive.zip(&query).map(|(positive, value)| if positive { *value } else { -value }).sum();
                prop_assert!((product - exact).abs() < 0.2 * norm, "{product} against {exact}");
            }
        }
    }

    #[test]
    fn largest_entries_do_not_overflow_at_max_dimensions() {
        let tables = LookupTables::new(&[1.0; 16_000]);
        let block = [[0xff; BLOCK_ROWS]; 2_000];
        assert!(simd_products(Level::new(), &tables, &block).iter().all(|product| (product - 16_000.0).abs() < 0.1));
    }
}
