//! The few fields of certificates and revocation lists (RFC 5280) that decide about a withdrawal.
//!
//! The parser of `rustls` refuses sound lists and authorities for their extensions, and `x509-parser` would double the
//! dependencies of a client.

const INTEGER: u8 = 0x02;
const BIT_STRING: u8 = 0x03;
const OBJECT_ID: u8 = 0x06;
const UTC_TIME: u8 = 0x17;
const GENERALIZED_TIME: u8 = 0x18;
const SEQUENCE: u8 = 0x30;
/// The tag of a certificate's version, and of a list's extensions.
const EXPLICIT_0: u8 = 0xa0;

const DELTA_INDICATOR: &[u8] = &[0x55, 0x1d, 27];
const CERTIFICATE_ISSUER: &[u8] = &[0x55, 0x1d, 29];

pub(super) struct CertificateFields<'a> {
    pub(super) serial: &'a [u8],
    pub(super) issuer: &'a [u8],
    pub(super) subject: &'a [u8],
    pub(super) public_key: &'a [u8],
    pub(super) signed: &'a [u8],
    pub(super) signature: &'a [u8],
}

pub(super) struct ListFields<'a> {
    pub(super) issuer: &'a [u8],
    pub(super) serials: Vec<&'a [u8]>,
    /// Whether the list has only the changes since another list.
    pub(super) is_delta: bool,
    /// Whether the list names certificates of other authorities.
    pub(super) is_indirect: bool,
}

impl<'a> CertificateFields<'a> {
    pub(super) fn parse(bytes: &'a [u8]) -> Option<CertificateFields<'a>> {
        let mut file = DerValues(bytes);
        let mut whole = file.take(SEQUENCE).filter(|_| file.0.is_empty())?;
        let start = whole.0;
        let mut fields = whole.take(SEQUENCE)?;
        let signed = &start[..start.len() - whole.0.len()];
        let _version = fields.take(EXPLICIT_0);
        let serial = fields.take_serial()?;
        let _algorithm = fields.take(SEQUENCE)?;
        let issuer = fields.take(SEQUENCE)?.0;
        let _validity = fields.take(SEQUENCE)?;
        let subject = fields.take(SEQUENCE)?.0;
        let public_key = fields.take(SEQUENCE)?.take_bits()?;
        Some(CertificateFields { serial, issuer, subject, public_key, signed, signature: whole.take_bits()? })
    }
}

impl<'a> ListFields<'a> {
    pub(super) fn parse(bytes: &'a [u8]) -> Option<ListFields<'a>> {
        let mut file = DerValues(bytes);
        let mut fields = file.take(SEQUENCE)?.take(SEQUENCE)?;
        let _version = fields.take(INTEGER);
        let _algorithm = fields.take(SEQUENCE)?;
        let issuer = fields.take(SEQUENCE)?.0;
        let _this_update = fields.take_time()?;
        let _next_update = fields.take_time();
        let mut entries = fields.take(SEQUENCE).unwrap_or_default();
        let is_delta = fields.take(EXPLICIT_0).unwrap_or_default().has_extension(DELTA_INDICATOR)?;
        let mut list = ListFields { issuer, serials: Vec::new(), is_delta, is_indirect: false };
        while !entries.0.is_empty() {
            let mut entry = entries.take(SEQUENCE)?;
            list.serials.push(entry.take_serial()?);
            let _withdrawn_at = entry.take_time()?;
            list.is_indirect |= entry.has_extension(CERTIFICATE_ISSUER)?;
        }
        // Unread bytes could be further withdrawals.
        (file.0.is_empty() && fields.0.is_empty()).then_some(list)
    }
}

/// The unread values of a sequence.
#[derive(Default)]
struct DerValues<'a>(&'a [u8]);

impl<'a> DerValues<'a> {
    /// Takes the next value, and returns its content. Takes nothing if the value has another tag, or is cut short.
    fn take(&mut self, tag: u8) -> Option<DerValues<'a>> {
        let (len_bytes, rest) = match self.0.strip_prefix(&[tag])?.split_first()? {
            (&short @ ..=0x7f, rest) => (usize::from(short), rest),
            (&long @ 0x81..=0x84, rest) => {
                let (digits, rest) = rest.split_at_checked(usize::from(long - 0x80))?;
                (digits.iter().fold(0, |sum, digit| sum << 8 | usize::from(*digit)), rest)
            }
            _ => return None,
        };
        let (content, rest) = rest.split_at_checked(len_bytes)?;
        self.0 = rest;
        Some(DerValues(content))
    }

    fn take_time(&mut self) -> Option<DerValues<'a>> {
        self.take(UTC_TIME).or_else(|| self.take(GENERALIZED_TIME))
    }

    /// Takes a serial number without its leading zeros, which authorities write in different ways.
    fn take_serial(&mut self) -> Option<&'a [u8]> {
        let digits = self.take(INTEGER)?.0;
        Some(&digits[digits.iter().take_while(|digit| **digit == 0).count()..])
    }

    /// Takes an algorithm and its key or signature, and returns the latter.
    fn take_bits(&mut self) -> Option<&'a [u8]> {
        self.take(SEQUENCE)?;
        self.take(BIT_STRING)?.0.get(1..)
    }

    /// Returns whether the optional extensions that end a sequence include this one. `None` if they are damaged.
    fn has_extension(mut self, id: &[u8]) -> Option<bool> {
        let mut extensions = self.take(SEQUENCE).unwrap_or_default();
        let mut is_found = false;
        while !extensions.0.is_empty() {
            is_found |= extensions.take(SEQUENCE)?.take(OBJECT_ID)?.0 == id;
        }
        self.0.is_empty().then_some(is_found)
    }
}
