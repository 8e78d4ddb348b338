//! The tests of placement through its public interface, linked into one test executable.

mod load;
mod members;
mod scripts;
mod settles;
mod world;
