#![no_main]

fuzz::target!(words);
