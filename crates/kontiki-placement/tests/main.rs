//! The tests of placement through its public interface, as one program.

mod load;
mod members;
mod scripts;
mod settles;
mod world;
