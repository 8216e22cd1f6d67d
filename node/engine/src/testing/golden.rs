//! Golden files: bytes as a release has written them, which must be read for ever.
//!
//! Each holds samples of one stored form, with every variant of every enum in it. A file that is there is never
//! changed, but for variants that were appended. `UPDATE_EXPECT=1` writes what is missing.

#![allow(clippy::disallowed_methods, reason = "tests compare files; the server is built without them")]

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

/// What a golden file has. `UPDATE_EXPECT=1` writes a missing one.
///
/// # Panics
/// If there is none.
pub fn golden_file(path: &str, written: impl FnOnce() -> Vec<u8>) -> Vec<u8> {
    if !Path::new(path).exists() {
        assert!(is_updated(), "{path} is missing: UPDATE_EXPECT=1 writes it");
        fs::create_dir_all(Path::new(path).parent().expect("it is in a directory")).expect("a directory");
        fs::write(path, written()).expect("the file is written");
    }
    fs::read(path).expect("the file is read")
}

fn is_updated() -> bool {
    env::var_os("UPDATE_EXPECT").is_some()
}

/// Compares what is written today with the file, and what is read from the file with what was written.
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
    let golden: Golden = codec::decode(KIND, VERSION, &golden_file(path, today)).expect("a golden file");
    let (old, shapes_of_old) = self::samples(golden.shapes.clone(), &make);
    assert!(shapes_of_old.goes_on(&golden.shapes), "{path}: {CHANGED}\n{:#?}", golden.shapes);
    assert_eq!(old.len(), golden.samples.len(), "{path}: {CHANGED}");
    for (sample, bytes) in old.iter().zip(&golden.samples) {
        assert!(encode(sample) == **bytes, "{path}: {CHANGED}\n{sample:#?}");
        let read = decode(bytes).unwrap_or_else(|error| panic!("{path}: {CHANGED}\n{error:?}"));
        assert_eq!(format!("{read:?}"), format!("{sample:?}"), "{path}: {CHANGED}");
    }
    if shapes != golden.shapes {
        assert!(is_updated(), "{path} lacks variants that were appended since: UPDATE_EXPECT=1 adds them");
        fs::write(path, today()).expect("the file is written");
    }
}

/// Compares the keys of rows with the file, which has one a line.
///
/// # Panics
/// If they differ.
pub fn check_golden_keys(path: &str, keys: impl IntoIterator<Item = Vec<u8>>) {
    let today: String = keys.into_iter().map(|key| key.escape_ascii().to_string() + "\n").collect();
    let golden = golden_file(path, || today.clone().into_bytes());
    assert_eq!(today, String::from_utf8_lossy(&golden), "{path}: {CHANGED}");
}

const CHANGED: &str = "this is not written, or not read, as it was. Data that a release has stored must stay readable: \
    give the new form a new version and a golden file of its own, and go on reading the old one (ARCHITECTURE.md, \
    \"Storage\"). Before the first release: delete the file, run with UPDATE_EXPECT=1, and raise `FORM` in \
    `consensus/directory.rs`. What only gets another name keeps the old one for serde (`#[serde(rename)]`).";

/// As many samples as show every variant, and what they are made of.
fn samples<T>(known: Shapes, make: impl Fn(&mut Sampler) -> T) -> (Vec<T>, Shapes) {
    let mut sampler = Sampler::new(known);
    let mut samples = vec![make(&mut sampler)];
    while sampler.has_more() {
        assert!(samples.len() < SAMPLES_MAX, "some variant is never reached: {sampler:?}");
        samples.push(make(&mut sampler));
    }
    (samples, sampler.met)
}
