#![no_main]

fuzz::target!(scenarios);
