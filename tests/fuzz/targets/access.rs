#![no_main]

fuzz::target!(access);
