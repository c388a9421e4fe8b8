//! This crate has only dependencies. Its manifest gives the reason.
