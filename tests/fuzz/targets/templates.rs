#![no_main]

fuzz::target!(templates);
