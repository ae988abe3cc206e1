//! A Bloom filter that keeps all bits of a hash in one block, so that a lookup costs one cache miss.

/// With at most this many hashes in a block, about one lookup in 25,000 is a false positive. Each of those
/// reads a file, which may have left the page cache, while all publishers with ids wait.
const HASHES_PER_BLOCK: usize = 8;

const BLOCK_BYTES: usize = size_of::<Block>();

/// The alignment keeps a block within one cache line.
#[derive(Clone, Copy, Debug, Default)]
#[repr(align(32))]
struct Block([u32; 8]);

impl Block {
    /// Returns the block that has only this hash: one bit in each word.
    #[inline]
    fn of(hash: u64) -> Self {
        // The high half of the hash chooses the block, so the bits must come from the low half.
        let mixed = u64::from(hash as u32).wrapping_mul(0x9E37_79B9_7F4A_7C15);
        Self(std::array::from_fn(|word| 1 << (mixed >> (24 + 5 * word) & 31)))
    }

    #[inline]
    fn union(self, other: Self) -> Self {
        Self(std::array::from_fn(|word| self.0[word] | other.0[word]))
    }
}

/// The number of blocks is a power of two, so that the filter can be halved.
#[derive(Debug)]
pub(super) struct Filter(Vec<Block>);

impl Filter {
    pub(super) fn new(hashes: usize, max_bytes: usize) -> Self {
        let max_blocks = 1 << (max_bytes / BLOCK_BYTES).max(1).ilog2();
        Self(vec![Block::default(); hashes.div_ceil(HASHES_PER_BLOCK).next_power_of_two().min(max_blocks)])
    }

    /// Scales the high half of the hash to an index. Sorted hashes therefore fill the blocks in order.
    #[inline]
    fn index_of(&self, hash: u64) -> usize {
        (((hash >> 32) * self.0.len() as u64) >> 32) as usize
    }

    #[inline]
    pub(super) fn insert(&mut self, hash: u64) {
        let index = self.index_of(hash);
        self.0[index] = self.0[index].union(Block::of(hash));
    }

    #[inline]
    pub(super) fn may_have(&self, hash: u64) -> bool {
        let block = self.0[self.index_of(hash)];
        block.0.iter().zip(Block::of(hash).0).fold(0, |missing, (word, bit)| missing | (bit & !word)) == 0
    }

    pub(super) fn bytes(&self) -> usize {
        self.0.len() * BLOCK_BYTES
    }

    pub(super) fn can_halve(&self) -> bool {
        self.0.len() > 1
    }

    /// Frees half of the memory. The filter keeps all its hashes, and gives more false positives.
    pub(super) fn halve(&mut self) {
        assert!(self.can_halve(), "a filter keeps at least one block");
        self.0 = self.0.as_chunks().0.iter().map(|&[one, other]| one.union(other)).collect();
    }

    pub(super) fn encode(&self, into: &mut Vec<u8>) {
        into.extend(self.0.iter().flat_map(|block| block.0).flat_map(u32::to_le_bytes));
    }

    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        let (blocks, _) = bytes.as_chunks::<4>().0.as_chunks::<8>();
        let blocks: Vec<_> = blocks.iter().map(|words| Block(words.map(u32::from_le_bytes))).collect();
        blocks.len().is_power_of_two().then_some(Self(blocks))
    }
}
