//! Displays a URL without its password.

use std::fmt;

/// Text that may be a URL, valid or not. It is displayed with `***` in place of a password.
#[derive(Clone, Copy)]
pub struct ShownUrl<'a>(pub &'a str);

impl<'a> ShownUrl<'a> {
    /// Whether the text seems to have a password.
    #[must_use]
    pub fn has_password(self) -> bool {
        self.around_password().is_some()
    }

    /// A password may have any character unescaped, so it is taken to reach the last `@`.
    fn around_password(self) -> Option<(&'a str, &'a str)> {
        let (credentials, host) = self.0.rsplit_once('@')?;
        let user_at = credentials.find("://").map_or(0, |at| at + "://".len());
        let (user, _) = credentials.get(user_at..)?.split_once(':')?;
        Some((credentials.get(..user_at + user.len())?, host))
    }
}

impl fmt::Display for ShownUrl<'_> {
    fn fmt(&self, to: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.around_password() {
            Some((user, host)) => write!(to, "{user}:***@{host}"),
            None => to.write_str(self.0),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_password_is_hidden() {
        for (text, shown) in [
            ("http://ana:w/o@rd@host:80/a", "http://ana:***@host:80/a"),
            ("ana:word@host", "ana:***@host"),
            ("http://ana@host:80", "http://ana@host:80"),
            ("org/name@main", "org/name@main"),
        ] {
            assert_eq!(ShownUrl(text).to_string(), shown);
        }
    }
}
