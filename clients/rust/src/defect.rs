//! Deliberate defects, which show that the conformance suite notices a broken rule.
//!
//! They exist only with the feature `defects`, where `HOLDFAST_CLIENT_DEFECT` names one.

#[cfg(feature = "defects")]
pub(crate) fn defect(name: &str) -> bool {
    static CHOSEN: std::sync::LazyLock<String> =
        std::sync::LazyLock::new(|| std::env::var("HOLDFAST_CLIENT_DEFECT").unwrap_or_default());
    *CHOSEN == name
}

#[cfg(not(feature = "defects"))]
pub(crate) const fn defect(_: &str) -> bool {
    false
}
