//! Writes a binary cache of many small paths.

use std::fs;
use std::path::Path;

use crate::seed::TestRng;
use crate::upload::SyntheticUpload;

/// Paths of 1 kB in families of a hundred, each with up to five references within its family.
/// Returns [`SAMPLES`] of them, and last the one that was written last.
pub(super) fn write_cache(dir: &Path, count: usize) -> Vec<String> {
    fs::create_dir_all(dir.join("nar")).expect("make a directory");
    let mut seed = TestRng::new(1);
    let mut family = Vec::<String>::new();
    let mut samples = Vec::new();
    for number in 0..count {
        if number % 100 == 0 {
            family.clear();
        }
        let mut path = SyntheticUpload::random(&mut seed, &format!("package{number}-1.0"), 900);
        let chosen = seed.bytes(family.len().min(5)).into_iter();
        path.references = chosen
            .map(|byte| family[usize::from(byte) % family.len()].clone())
            .collect();
        path.references.sort();
        path.references.dedup();
        let write = |name: String, bytes: &[u8]| fs::write(dir.join(name), bytes).expect("write");
        write(path.url(), &path.file);
        write(format!("{}.narinfo", path.hash), path.narinfo().as_bytes());
        family.push(path.base_name());
        if (count - 1 - number).is_multiple_of(count.div_ceil(SAMPLES)) {
            samples.push(path.path());
        }
    }
    samples
}

const SAMPLES: usize = 1000;
