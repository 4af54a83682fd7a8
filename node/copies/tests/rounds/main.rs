//! Originals and their copies, as callers use them: everything that differs arrives, and nothing else is sent.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on shall say where")]

mod archives;
mod chance;
mod groups;
mod kinds;
mod pair;
mod traps;
