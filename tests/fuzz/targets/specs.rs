#![no_main]

fuzz::target!(specs);
