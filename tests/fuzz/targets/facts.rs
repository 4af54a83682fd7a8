#![no_main]

fuzz::target!(facts);
