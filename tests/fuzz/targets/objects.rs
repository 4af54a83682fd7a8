#![no_main]

fuzz::target!(objects);
