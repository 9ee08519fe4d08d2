//! A minimal scanner for an event's JSON. It checks that an event's own fields agree with its batch, and finds the
//! parts that a batch can omit.
//!
//! A message is split into its detail and its tail, which is the text after the sequence number. The scanner does not
//! validate the JSON; the decoder in Python does.

use std::ops::Range;

use memchr::memchr2;

/// The most decimal digits of a u64.
const MAX_DIGITS: usize = 20;

/// The deepest nesting that [`are_safe_parts`] accepts. The decoder has its own limit for the whole message, and this
/// one is so far below it that the depth need not be counted again.
const MAX_DEPTH: usize = 64;

/// The `meta` members that a batch's header supplies for each of its events.
const BATCH_FIELDS: [&[u8]; 3] = [b"author", b"epoch", b"seq"];

/// The bytes that every [`Template`] holds in addition to its topic.
const TEMPLATE_BYTES: usize =
    br#"{"type":"","detail":,"meta":{"author":"","epoch":"","seq":"#.len() + 64 + 16;

/// Returns the number of bytes that [`Template::join`] adds to a detail and a tail.
pub fn omitted_bytes(topic: &str, seq: u64) -> usize {
    TEMPLATE_BYTES + topic.len() + decimal(seq, &mut [0; MAX_DIGITS]).len()
}

/// The text that all events of one topic, publisher and epoch have in common. They differ only in their sequence
/// number, detail and tail.
#[derive(Debug, Clone)]
pub struct Template {
    topic: String,
    publisher: String,
    epoch: String,
    before: Vec<u8>,
    between: Vec<u8>,
}

impl Template {
    /// Creates a template. `publisher` and `epoch` are hex digits, as they are written in JSON.
    pub fn new(topic: &str, publisher: String, epoch: String) -> Self {
        let before = format!(r#"{{"type":"{topic}","detail":"#).into_bytes();
        let between = format!(r#","meta":{{"author":"{publisher}","epoch":"{epoch}","seq":"#);
        Self {
            topic: topic.into(),
            publisher,
            epoch,
            before,
            between: between.into_bytes(),
        }
    }

    /// Returns the ranges of a message's detail and tail, if the message has the layout that orjson gives our events.
    /// All other bytes are compared with the template, so [`Self::join`] restores exactly the same message.
    pub fn split(&self, message: &[u8], seq: u64) -> Option<(Range<usize>, Range<usize>)> {
        if !message.starts_with(&self.before) {
            return None;
        }
        let mut number = [0; MAX_DIGITS];
        let number = decimal(seq, &mut number);
        let start = self.before.len();
        let fixed = self.between.len() + number.len();
        // Search from the end: the detail may be long and contain the same text, while the tail is short.
        (start..(message.len() + 1).saturating_sub(fixed))
            .rev()
            .find(|at| {
                let rest = &message[*at..];
                rest.starts_with(&self.between) && rest[self.between.len()..].starts_with(number)
            })
            .map(|at| (start..at, at + fixed..message.len()))
    }

    /// Appends the message that consists of the template, a detail, a sequence number and a tail.
    pub fn join(&self, out: &mut Vec<u8>, detail: &[u8], seq: u64, tail: &[u8]) {
        let mut number = [0; MAX_DIGITS];
        let number = decimal(seq, &mut number);
        for part in [&self.before, detail, &self.between, number, tail] {
            out.extend_from_slice(part);
        }
    }

    /// Returns whether the message's own fields give this topic, publisher, epoch and `seq`. Each must occur once and
    /// without escapes, so that all decoders agree. For text that is not JSON, the result is arbitrary.
    pub fn matches(&self, message: &[u8], seq: u64) -> bool {
        let mut number = [0; MAX_DIGITS];
        let number = decimal(seq, &mut number);
        let (mut types, mut metas) = (0, 0);
        members(message, |key, value| match key {
            b"type" => {
                types += 1;
                is_quoted(value, &self.topic)
            }
            b"meta" => {
                metas += 1;
                self.matches_meta(value, number)
            }
            _ => true,
        })
        .is_some()
            && (types, metas) == (1, 1)
    }

    fn matches_meta(&self, meta: &[u8], number: &[u8]) -> bool {
        let (mut publishers, mut epochs, mut numbers) = (0, 0, 0);
        members(meta, |key, value| match key {
            b"author" => {
                publishers += 1;
                is_quoted(value, &self.publisher)
            }
            b"epoch" => {
                epochs += 1;
                is_quoted(value, &self.epoch)
            }
            b"seq" => {
                numbers += 1;
                value == number
            }
            _ => true,
        })
        .is_some()
            && (publishers, epochs, numbers) == (1, 1, 1)
    }
}

fn decimal(number: u64, digits: &mut [u8; MAX_DIGITS]) -> &[u8] {
    let (mut rest, mut at) = (number, MAX_DIGITS);
    loop {
        at -= 1;
        digits[at] = b'0' + (rest % 10) as u8;
        rest /= 10;
        if rest == 0 {
            return &digits[at..];
        }
    }
}

fn is_quoted(value: &[u8], text: &str) -> bool {
    value
        .strip_prefix(b"\"")
        .and_then(|rest| rest.strip_suffix(b"\""))
        == Some(text.as_bytes())
}

/// Returns whether the detail is exactly one value, and the tail only adds `meta` members that the batch does not
/// supply.
///
/// If so, the result of [`Template::join`] passes [`Template::matches`], and the parts can be decoded without joining
/// them. That also holds in a list of many parts, if the list is valid JSON as a whole.
pub fn are_safe_parts(detail: &[u8], tail: &[u8]) -> bool {
    is_value(detail) && check_tail(tail).is_some()
}

/// Returns the members that a tail adds to `meta`, without braces. The tail must have passed [`are_safe_parts`].
pub fn extra_members(tail: &[u8]) -> &[u8] {
    match tail {
        [b',', members @ .., b'}', b'}'] => members,
        _ => &[],
    }
}

fn is_value(text: &[u8]) -> bool {
    let mut text = Scanner::new(text);
    text.value().is_some() && text.at == text.bytes.len() && text.deepest <= MAX_DEPTH
}

fn check_tail(tail: &[u8]) -> Option<()> {
    let mut text = Scanner::new(tail);
    while text.peek() == Some(b',') {
        text.at += 1;
        if BATCH_FIELDS.contains(&text.key()?) {
            return None;
        }
        text.expect(b':')?;
        text.value()?;
    }
    (&tail[text.at..] == b"}}" && text.deepest <= MAX_DEPTH).then_some(())
}

/// Calls `take` with the key and the value's text of each member of an object. Returns `None` if `take` returns false,
/// if the text is not an object, or if a key contains escapes and so could equal any other.
fn members<'a>(object: &'a [u8], mut take: impl FnMut(&'a [u8], &'a [u8]) -> bool) -> Option<()> {
    let mut text = Scanner::new(object);
    text.expect(b'{')?;
    if text.expect(b'}').is_none() {
        loop {
            let key = text.key()?;
            text.expect(b':')?;
            if !take(key, text.value()?) {
                return None;
            }
            if text.expect(b',').is_none() {
                text.expect(b'}')?;
                break;
            }
        }
    }
    text.skip_space();
    (text.at == object.len()).then_some(())
}

/// A cursor in JSON text. It counts brackets without matching them, and skips literals without parsing them. That is
/// exact for valid JSON, and invalid JSON is rejected later by the decoder.
struct Scanner<'a> {
    bytes: &'a [u8],
    at: usize,
    /// The deepest nesting seen so far.
    deepest: usize,
}

impl<'a> Scanner<'a> {
    fn new(bytes: &'a [u8]) -> Self {
        Self {
            bytes,
            at: 0,
            deepest: 0,
        }
    }

    fn peek(&self) -> Option<u8> {
        self.bytes.get(self.at).copied()
    }

    fn skip_space(&mut self) {
        while matches!(self.peek(), Some(b' ' | b'\t' | b'\n' | b'\r')) {
            self.at += 1;
        }
    }

    /// Skips whitespace and then consumes this byte. If another byte follows, it stops before that one and returns
    /// `None`.
    fn expect(&mut self, byte: u8) -> Option<()> {
        self.skip_space();
        (self.peek() == Some(byte)).then(|| self.at += 1)
    }

    fn key(&mut self) -> Option<&'a [u8]> {
        self.skip_space();
        let start = self.at + 1;
        self.skip_string()?;
        let key = &self.bytes[start..self.at - 1];
        (!key.contains(&b'\\')).then_some(key)
    }

    /// Consumes any value and returns its text, without surrounding whitespace.
    fn value(&mut self) -> Option<&'a [u8]> {
        self.skip_space();
        let start = self.at;
        match self.peek()? {
            b'"' => self.skip_string()?,
            b'{' | b'[' => self.skip_nested()?,
            _ => self.skip_literal(),
        }
        (self.at > start).then(|| &self.bytes[start..self.at])
    }

    fn skip_string(&mut self) -> Option<()> {
        self.expect(b'"')?;
        loop {
            self.at += memchr2(b'"', b'\\', self.bytes.get(self.at..)?)?;
            if self.bytes[self.at] == b'"' {
                self.at += 1;
                return Some(());
            }
            self.at += 2;
        }
    }

    /// Skips an array or object. It counts the depth and does not recurse, because the peer controls the nesting.
    fn skip_nested(&mut self) -> Option<()> {
        let mut depth = 0_usize;
        loop {
            match self.peek()? {
                b'"' => {
                    self.skip_string()?;
                    continue;
                }
                b'{' | b'[' => {
                    depth += 1;
                    self.deepest = self.deepest.max(depth);
                }
                b'}' | b']' => depth -= 1,
                _ => {}
            }
            self.at += 1;
            if depth == 0 {
                return Some(());
            }
        }
    }

    fn skip_literal(&mut self) {
        let ends = |byte: &u8| b",[]{}\" \t\n\r".contains(byte);
        let rest = &self.bytes[self.at..];
        self.at += rest.iter().position(ends).unwrap_or(rest.len());
    }
}
