#![no_main]

fuzz::target!(messages);
