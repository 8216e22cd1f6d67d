//! Code that would break replay does not compile, and the error suggests an alternative.

#[test]
#[ignore = "compiles the dependencies again: run by `cargo x slow`"]
fn mistakes_do_not_compile() {
    trybuild::TestCases::new().compile_fail("tests/compile_fail/*.rs");
}
