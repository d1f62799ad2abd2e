//! Low-level helpers: polling, ports, processes, certificates and temporary directories.

pub mod certificates;
pub mod poll;
pub mod ports;
pub mod processes;
pub mod programs;
pub mod temp;
