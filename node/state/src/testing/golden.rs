//! Golden files: bytes written by a release, which must stay readable forever.
//!
//! Each file holds samples of one stored format, covering every variant of every enum in it. An
//! existing file changes only for new variants and fields. `UPDATE_EXPECT=1` writes what is
//! missing.

#![allow(
    clippy::disallowed_methods,
    reason = "tests compare files; the server is built without them"
)]

use std::{env, fmt::Debug, fs, path::Path};

use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;

use super::sample::{Sampler, Shapes};
use crate::base::codec;

const KIND: u8 = b'G';
const VERSION: u8 = 1;

/// More samples than any format needs.
const SAMPLES_MAX: usize = 1000;

#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
struct Golden {
    shapes: Shapes,
    samples: Vec<ByteBuf>,
}

/// Reads a golden file. `UPDATE_EXPECT=1` writes a missing one.
///
/// # Panics
/// If the file is missing.
pub fn golden_file(path: &str, written: impl FnOnce() -> Vec<u8>) -> Vec<u8> {
    if !Path::new(path).exists() {
        assert!(is_updated(), "{path} is missing: UPDATE_EXPECT=1 writes it");
        fs::create_dir_all(Path::new(path).parent().expect("it is in a directory"))
            .expect("a directory");
        fs::write(path, written()).expect("the file is written");
    }
    fs::read(path).expect("the file is read")
}

fn is_updated() -> bool {
    env::var_os("UPDATE_EXPECT").is_some()
}

/// Checks that samples still encode to the bytes in the file, and that those bytes decode to the
/// samples.
///
/// # Panics
/// If they differ.
pub fn check_golden<T: Debug, E: Debug>(
    path: &str,
    make: impl Fn(&mut Sampler) -> T,
    encode: impl Fn(&T) -> Vec<u8>,
    decode: impl Fn(&[u8]) -> Result<T, E>,
) {
    let (samples, shapes) = samples(Shapes::default(), &make);
    let today = || {
        let samples = samples.iter().map(|sample| ByteBuf::from(encode(sample))).collect();
        codec::encode(KIND, VERSION, &Golden { shapes: shapes.clone(), samples })
    };
    let golden: Golden =
        codec::decode(KIND, VERSION, &golden_file(path, today)).expect("a golden file");
    let (old, shapes_of_old) = self::samples(golden.shapes.clone(), &make);
    assert!(shapes_of_old.extends(&golden.shapes), "{path}: {CHANGED}\n{:#?}", golden.shapes);
    assert_eq!(old.len(), golden.samples.len(), "{path}: {CHANGED}");
    for (sample, bytes) in old.iter().zip(&golden.samples) {
        assert!(encode(sample) == **bytes, "{path}: {CHANGED}\n{sample:#?}");
        let read = decode(bytes).unwrap_or_else(|error| panic!("{path}: {CHANGED}\n{error:?}"));
        assert_eq!(format!("{read:?}"), format!("{sample:?}"), "{path}: {CHANGED}");
    }
    if shapes != golden.shapes {
        assert!(is_updated(), "{path} lacks new variants or fields: UPDATE_EXPECT=1 adds them");
        fs::write(path, today()).expect("the file is written");
    }
}

/// Decodes the samples of a golden file in a layout that is no longer written.
///
/// # Panics
/// If one cannot be decoded.
pub fn read_golden<T, E: Debug>(path: &str, decode: impl Fn(&[u8]) -> Result<T, E>) -> Vec<T> {
    let file = fs::read(path).expect("the file is read");
    let golden: Golden = codec::decode(KIND, VERSION, &file).expect("a golden file");
    let read = |bytes: &ByteBuf| {
        decode(bytes).unwrap_or_else(|error| panic!("{path}: {CHANGED}\n{error:?}"))
    };
    golden.samples.iter().map(read).collect()
}

/// Compares row keys with the file, which has one key per line.
///
/// # Panics
/// If they differ.
pub fn check_golden_keys(path: &str, keys: impl IntoIterator<Item = Vec<u8>>) {
    let today: String = keys.into_iter().map(|key| key.escape_ascii().to_string() + "\n").collect();
    let golden = golden_file(path, || today.clone().into_bytes());
    assert_eq!(today, String::from_utf8_lossy(&golden), "{path}: {CHANGED}");
}

const CHANGED: &str = "the stored format has changed, but data that a release has written must stay readable. \
    docs/internals/formats.md shows how to add a field. After a mere rename, keep the old name for serde \
    (`#[serde(rename)]`).";

/// Enough samples to cover every variant, and the shapes of their types.
fn samples<T>(known: Shapes, make: impl Fn(&mut Sampler) -> T) -> (Vec<T>, Shapes) {
    let mut sampler = Sampler::new(known);
    let mut samples = vec![make(&mut sampler)];
    while sampler.has_more() {
        assert!(samples.len() < SAMPLES_MAX, "some variant is never reached: {sampler:?}");
        samples.push(make(&mut sampler));
    }
    (samples, sampler.met)
}
