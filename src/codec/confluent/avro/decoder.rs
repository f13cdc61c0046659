//! Reads a body, again if necessary, until each logical value has the form that its Rust type takes.
//!
//! Inside `flatten`, `tag` and `untagged`, serde buffers a value before its type is known. So only a failure reveals
//! whether a decimal should have been a text, a number or bytes.

use std::collections::HashSet;
use std::marker::PhantomData;
use std::mem;

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::budget::ConversionBudget;
use super::forms::{Defaults, Form, Forms, Offer};
use super::input::{Input, Variants};
use super::mismatch::{Mismatch, Refusal, Scalar};
use super::serializer::to_value;
use super::types::Types;

type Result<T> = std::result::Result<T, Mismatch>;

/// The limit for the fields of a body that get a form of their own. Each costs further reads.
const MAX_FIELDS: usize = 256;

const NUMERIC_TIMES: Defaults = Defaults { times: Form::Raw, ..Defaults::TEXT };

/// The forms to try first. A type that takes anything, such as `serde_json::Value`, gets the first of them.
const COMMON: [Defaults; 4] = [
    Defaults { converts_connect: false, ..NUMERIC_TIMES },
    Defaults { converts_connect: false, ..Defaults::TEXT },
    NUMERIC_TIMES,
    Defaults::TEXT,
];

/// The forms to try last, for an untagged enum, whose error names no value.
const NUMERIC_DECIMALS: [Defaults; 2] = [
    Defaults { decimals: Form::ExactNumber, ..NUMERIC_TIMES },
    Defaults { decimals: Form::ExactNumber, ..Defaults::TEXT },
];

pub(super) struct Decoder<'a> {
    types: &'a Types,
    bytes: &'a [u8],
    closed_enums: Vec<Variants>,
    forms: Forms,
    budget: ConversionBudget,
    /// The offers of each read with default forms that has failed.
    failures: Vec<Vec<Offer>>,
    /// The refusals of the last read.
    refusals: Vec<Refusal>,
}

impl<'a> Decoder<'a> {
    pub(super) fn new(types: &'a Types, bytes: &'a [u8]) -> Self {
        Self {
            types,
            bytes,
            closed_enums: Vec::new(),
            forms: Forms::new(COMMON[0]),
            budget: ConversionBudget::default(),
            failures: Vec::new(),
            refusals: Vec::new(),
        }
    }

    pub(super) fn decode<T: Serialize + DeserializeOwned>(mut self) -> Result<T> {
        let value = self.search()?;
        let value = self.recover_dropped(value)?;
        let value = self.correct_bytes(value)?;
        // These steps take a failed read for a wrong form.
        self.budget.check()?;
        Ok(value)
    }

    /// Returns the result of the first forms that the type accepts.
    pub(super) fn search<T: DeserializeOwned>(&mut self) -> Result<T> {
        if let Some(value) = self.read_with_any(&COMMON) {
            return Ok(value);
        }
        self.read_by_field()
            .or_else(|mismatch| self.read_with_any(&NUMERIC_DECIMALS).ok_or_else(|| self.explain(mismatch)))
    }

    fn explain(&self, mismatch: Mismatch) -> Mismatch {
        if self.failures.len() == 1 || !mismatch.to_string().contains("untagged enum") {
            return mismatch;
        }
        Mismatch::new(format_args!(
            "{mismatch}; if that enum has date, time or decimal fields, try the same Rust type (number or \
             string) for all of them"
        ))
    }

    /// Drops the errors, because `read_by_field` finds the one that no form avoids.
    fn read_with_any<T: DeserializeOwned>(&mut self, choices: &[Defaults]) -> Option<T> {
        for &defaults in choices {
            let mut failures = self.failures.iter();
            if failures.any(|offers| offers.iter().all(|offer| offer.form == defaults.form(offer.family))) {
                continue;
            }
            self.forms = Forms::new(defaults);
            match self.read() {
                Ok(value) => return Some(value),
                Err(_) => self.failures.push(one_for_each_path(mem::take(&mut self.forms.offers))),
            }
        }
        None
    }

    /// Changes the form of each field that an error blames.
    fn read_by_field<T: DeserializeOwned>(&mut self) -> Result<T> {
        self.forms = Forms::new(NUMERIC_TIMES);
        loop {
            let mismatch = match self.read() {
                Ok(value) => return Ok(value),
                Err(mismatch) => mismatch,
            };
            if !mismatch.refusal.as_deref().is_some_and(|refusal| self.change_form::<T>(refusal)) {
                return Err(mismatch);
            }
            check_count(self.forms.chosen.len())?;
        }
    }

    /// Reads again if serde has hidden a refusal, by taking `None` for an optional `flatten` or by trying a later variant.
    /// Returns the result that keeps the most values.
    fn recover_dropped<T: Serialize + DeserializeOwned>(&mut self, first: T) -> Result<T> {
        if self.refusals.is_empty() || !self.forms.offers.iter().any(|offer| offer.is_buffered) {
            return Ok(first);
        }
        let mut most = count_scalars(&first);
        let mut best = (first, mem::replace(&mut self.forms, Forms::new(NUMERIC_TIMES)));
        loop {
            if let Ok(value) = self.read()
                && count_scalars(&value) > most
            {
                most = count_scalars(&value);
                best = (value, self.forms.clone());
            }
            if !mem::take(&mut self.refusals).iter().any(|refusal| self.change_form::<T>(refusal)) {
                self.forms = best.1;
                return Ok(best.0);
            }
            check_count(self.forms.chosen.len())?;
        }
    }

    /// Chooses the next form for the field that a type has refused. Returns false if there is none.
    fn change_form<T: DeserializeOwned>(&mut self, refusal: &Refusal) -> bool {
        let Some(offer) = self.refused_offer::<T>(refusal) else { return false };
        let Some(form) = offer.next_form(&refusal.expected) else { return false };
        self.forms.chosen.insert(offer.path, form);
        true
    }

    /// Finds the offer that a type has refused. The error has only its value, which several fields can share.
    fn refused_offer<T: DeserializeOwned>(&mut self, refusal: &Refusal) -> Option<Offer> {
        let fits =
            |offer: &&Offer| offer.value == refusal.value && offer.next_form(&refusal.expected).is_some();
        let mut offers = one_for_each_path(self.forms.offers.iter().filter(fits).cloned().collect());
        if offers.len() <= 1 {
            return offers.pop();
        }
        // Only the refusals of this read matter.
        drop(self.read_with_markers::<T>(&offers));
        let mut markers = self.refusals.iter().rev().filter(|again| again.expected == refusal.expected);
        let index = markers.find_map(|again| {
            offers.iter().enumerate().position(|(index, offer)| again.value == Some(offer.marker(index)))
        })?;
        Some(offers.swap_remove(index))
    }

    /// Reads again if a type such as `Bytes` has taken the text of a decimal or a UUID for its bytes. That causes no
    /// error, so it shows only when the value is serialized.
    fn correct_bytes<T: Serialize + DeserializeOwned>(&mut self, value: T) -> Result<T> {
        let mut offers = mem::take(&mut self.forms.offers);
        offers.retain(|offer| offer.is_buffered && matches!(offer.value, Some(Scalar::Text(_))));
        if offers.is_empty() {
            return Ok(value);
        }
        let found = byte_strings(&value);
        offers.retain(|offer| {
            matches!(&offer.value, Some(Scalar::Text(text)) if found.binary_search_by_key(&text.as_bytes(), Vec::as_slice).is_ok())
        });
        let offers = one_for_each_path(offers);
        if offers.is_empty() {
            return Ok(value);
        }
        check_count(offers.len())?;
        let mut paths = Vec::new();
        for offer in offers {
            // The bytes may have come from another field.
            let path = offer.path;
            if self.read_with_markers::<T>(&[offer]).is_ok_and(|marked| byte_strings(&marked) != found) {
                paths.push(path);
            }
        }
        self.forms.chosen.extend(paths.into_iter().map(|path| (path, Form::Raw)));
        self.read()
    }

    fn read_with_markers<T: DeserializeOwned>(&mut self, offers: &[Offer]) -> Result<T> {
        self.forms
            .markers
            .extend(offers.iter().enumerate().map(|(index, offer)| (offer.path, offer.marker(index))));
        let result = self.read();
        self.forms.markers.clear();
        result
    }

    fn read<T: DeserializeOwned>(&mut self) -> Result<T> {
        // An enum does not show whether it has `#[serde(other)]`. If it refuses a symbol, it gets the schema's default.
        loop {
            let known = self.closed_enums.len();
            self.forms.offers.clear();
            self.budget.start_read()?;
            let input =
                Input::new(self.types, self.bytes, &mut self.closed_enums, &mut self.forms, &mut self.budget);
            let (result, refusals) = Refusal::during(|| input.read(PhantomData));
            self.refusals = refusals;
            if result.is_ok() || self.closed_enums.len() == known {
                return result;
            }
        }
    }
}

fn one_for_each_path(mut offers: Vec<Offer>) -> Vec<Offer> {
    let mut seen = HashSet::new();
    offers.retain(|offer| seen.insert(offer.path));
    offers
}

fn check_count(fields: usize) -> Result<()> {
    if fields <= MAX_FIELDS {
        return Ok(());
    }
    Err(Mismatch::new(format_args!(
        "the Rust type has more than {MAX_FIELDS} decimal, date or similar fields inside `#[serde(flatten)]` \
         or a tagged enum, which is not supported; move these fields into a plain struct"
    )))
}

/// A type that refuses to be serialized counts 0, so its first result stays.
fn count_scalars<T: Serialize>(payload: &T) -> usize {
    to_value(payload).map_or(0, |value| value.count_scalars())
}

/// Returns the byte strings of a payload in order. A type that refuses to be serialized shows none.
fn byte_strings<T: Serialize>(payload: &T) -> Vec<Vec<u8>> {
    let mut found = Vec::new();
    if let Ok(value) = to_value(payload) {
        value.collect_bytes(&mut found);
    }
    found.sort_unstable();
    found
}
