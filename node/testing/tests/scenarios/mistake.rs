//! Tests that are meant to fail.

use everlog_testing::Env;

/// Runs a test that must fail, and returns its panic message.
pub(crate) fn mistake<T: everlog_testing::Outcome>(test: impl AsyncFnOnce(&Env) -> T) -> String {
    let failed = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
        everlog_testing::__private::test(1, test)
    }));
    let panic = failed.expect_err("the test finds the mistake");
    panic.downcast_ref::<String>().cloned().unwrap_or_default()
}
