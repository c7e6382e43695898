//! Model checkers of the handover and of the bucket's collector. Unlike the other tests of this
//! crate they are optimised, so they are a program of their own.

mod handover;
mod long {
    mod collector;
}
