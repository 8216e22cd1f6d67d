//! Tests of the hand-written modules. As unit tests, they would compile the generated code a second
//! time.

mod fields;
mod json;
mod maps;
mod payload;
mod unknown;
mod values;
