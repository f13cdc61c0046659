//! Limits the memory for converting the logical values of one body. A decimal of 2 bytes can have 257 as text.

use super::mismatch::Mismatch;

const MAX_MIB: usize = 128;

/// Once exceeded, it stays so. Otherwise, a later read could succeed with a smaller form, and the form of a value would
/// depend on the size of its body.
#[derive(Default)]
pub(super) struct ConversionBudget {
    spent: usize,
}

impl ConversionBudget {
    pub(super) fn start_read(&mut self) -> Result<(), Mismatch> {
        self.check()?;
        self.spent = 0;
        Ok(())
    }

    pub(super) fn spend(&mut self, bytes: usize) -> Result<(), Mismatch> {
        self.spent += bytes;
        self.check()
    }

    pub(super) fn check(&self) -> Result<(), Mismatch> {
        if self.spent <= MAX_MIB << 20 {
            return Ok(());
        }
        Err(Mismatch::new(format_args!(
            "converting the record's decimals, dates and times needs more than {MAX_MIB} MiB of memory; \
             read them unconverted into a plain struct (decimals as `Vec<u8>`, dates and times as integers)"
        )))
    }
}
