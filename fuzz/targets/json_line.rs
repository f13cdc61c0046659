#![no_main]

windlass_fuzz::target!(json_line);
