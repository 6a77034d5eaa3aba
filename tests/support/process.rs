//! Tests that need a process of their own, because they fork or change its limits.

const IS_ALONE: &str = "ANNALS_TEST_IS_ALONE";

#[cfg(not(unix))]
pub fn is_root() -> bool {
    false
}

#[cfg(unix)]
pub fn is_root() -> bool {
    rustix::process::geteuid().is_root()
}

/// Calls `act` in a process of its own, because it changes something for the whole process. `test`
/// is the full name of the calling test.
pub fn alone(test: &str, act: impl FnOnce()) {
    if std::env::var_os(IS_ALONE).is_some() {
        return act();
    }
    let mut command = super::program(std::env::current_exe().unwrap());
    let output = command
        .args([test, "--exact", "--include-ignored", "--nocapture"])
        .env(IS_ALONE, "")
        .output()
        .unwrap();
    let text = String::from_utf8_lossy(&output.stdout) + String::from_utf8_lossy(&output.stderr);
    assert!(
        output.status.success() && text.contains("1 passed"),
        "{text}"
    );
}
