//! Golden files: bytes as a release has written them, which must be read for ever.

use std::{env, fs, path::Path};

/// A golden file for the test to read. That is all for a form whose bytes differ each time, as a salt makes them.
/// `UPDATE_EXPECT=1` writes a missing one, and never changes another.
pub(crate) fn read(name: &str, written: &[u8]) -> Vec<u8> {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("golden").join(name);
    if !path.exists() {
        assert!(env::var_os("UPDATE_EXPECT").is_some(), "{path:?} is missing: UPDATE_EXPECT=1 writes it");
        fs::create_dir_all(path.parent().expect("it is in a directory")).expect("a directory");
        fs::write(&path, written).expect("the file is written");
    }
    fs::read(&path).expect("the file is read")
}

/// The same, and compares it with what is written today.
pub(crate) fn check(name: &str, written: &[u8]) -> Vec<u8> {
    let golden = read(name, written);
    assert!(
        golden == written,
        "{name}: this is not written as it was. What a release has stored must stay readable: give the new form a new \
         version and a golden file of its own, and go on reading the old one (ARCHITECTURE.md, \"Storage\"). Before the \
         first release: delete the file, run with UPDATE_EXPECT=1, and raise `FORM` in `consensus/directory.rs`."
    );
    golden
}
