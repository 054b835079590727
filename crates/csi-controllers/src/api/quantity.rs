//! Converts between bytes and Kubernetes quantities, such as `50Mi`.

use k8s_openapi::apimachinery::pkg::api::resource::Quantity;

/// The suffixes of Kubernetes quantities for powers of 1024. The index is the exponent.
const BINARY_SUFFIXES: [&str; 7] = ["", "Ki", "Mi", "Gi", "Ti", "Pi", "Ei"];
/// The suffixes of Kubernetes quantities for powers of ten, with their exponents. A quantity can
/// also end in an explicit exponent such as `e9`.
const DECIMAL_SUFFIXES: [(&str, i32); 10] = [
    ("n", -9),
    ("u", -6),
    ("m", -3),
    ("", 0),
    ("k", 3),
    ("M", 6),
    ("G", 9),
    ("T", 12),
    ("P", 15),
    ("E", 18),
];

/// Converts a quantity to bytes, rounded up. Returns `None` if the quantity is invalid, negative or
/// too large.
pub(crate) fn quantity_to_bytes(quantity: &Quantity) -> Option<i64> {
    let text = &*quantity.0;
    let number_end = text
        .find(|character: char| !character.is_ascii_digit() && character != '.')
        .unwrap_or(text.len());
    let (number, suffix) = text.split_at(number_end);
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    let digits: i128 = format!("{whole}{fraction}").parse().ok()?;
    let mut exponent = -i32::try_from(fraction.len()).ok()?;
    let mut factor = 1_i128;
    if let Some(power) = BINARY_SUFFIXES.iter().position(|known| *known == suffix) {
        factor = 1 << (10 * power);
    } else if let Some(power) = suffix.strip_prefix(['e', 'E']).and_then(|power| power.parse().ok())
    {
        exponent = exponent.checked_add(power)?;
    } else {
        exponent += DECIMAL_SUFFIXES.iter().find(|(known, _)| *known == suffix)?.1;
    }
    let scale = 10_i128.checked_pow(exponent.unsigned_abs())?;
    let bytes = digits.checked_mul(factor)?;
    let bytes =
        if exponent < 0 { (bytes + scale - 1) / scale } else { bytes.checked_mul(scale)? };
    i64::try_from(bytes).ok()
}

/// Converts bytes to a quantity with the largest binary suffix that keeps the value exact, as the
/// API server does.
pub(crate) fn bytes_to_quantity(bytes: i64) -> Quantity {
    let mut rest = bytes;
    let mut power = 0;
    while rest != 0 && rest % 1024 == 0 && power + 1 < BINARY_SUFFIXES.len() {
        rest /= 1024;
        power += 1;
    }
    Quantity(format!("{rest}{}", BINARY_SUFFIXES[power]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn valid_kubernetes_quantities_convert_to_and_from_bytes_and_invalid_quantities_are_rejected() {
        for (text, bytes) in [
            ("0", 0),
            ("50Mi", 52_428_800),
            ("1.5Gi", 1_610_612_736),
            ("1G", 1_000_000_000),
            ("100k", 100_000),
            ("1500m", 2),
            ("7Ei", 8_070_450_532_247_928_832),
            ("1E", 1_000_000_000_000_000_000),
            ("10e9", 10_000_000_000),
            ("1.5E+3", 1500),
            ("25e-1", 3),
        ] {
            assert_eq!(quantity_to_bytes(&Quantity(text.into())), Some(bytes), "{text}");
        }
        for text in
            ["", "Gi", "-1Gi", "1 Gi", "1gi", "8Ei", "1.2.3", "1e", "1e99", "1.5e-2147483648"]
        {
            assert_eq!(quantity_to_bytes(&Quantity(text.into())), None, "{text}");
        }
        for (bytes, text) in
            [(0, "0"), (52_428_800, "50Mi"), (1 << 30, "1Gi"), (1_000_000_000, "1000000000")]
        {
            assert_eq!(bytes_to_quantity(bytes).0, text);
        }
    }
}
