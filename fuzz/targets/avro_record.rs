#![no_main]

windlass_fuzz::target!(avro_record);
