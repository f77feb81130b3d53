//! Tests of the program `license-node`.

mod business;
mod calendar;
mod flow;
