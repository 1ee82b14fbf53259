//! Inputs for the parsers' unit tests, from the fuzzer's mutator. The parsers are private, so they cannot be its targets.

#[path = "../../../../tests/fuzz/mutate.rs"]
mod mutate;

use self::mutate::{Pool, Random, vary};

const COUNT: usize = 3000;

/// Variations of `inputs` with at most `longest` bytes, the same in each run. `words` are inserted at random.
pub fn variations(inputs: &[&[u8]], words: &[&str], longest: usize) -> Vec<Vec<u8>> {
    let inputs: Vec<_> = inputs.iter().map(|input| input.to_vec()).collect();
    let (pool, mut random) = (Pool { inputs: &inputs, words }, Random(1));
    (0..COUNT).map(|_| vary(&pool, &mut random).into_iter().take(longest).collect()).collect()
}
