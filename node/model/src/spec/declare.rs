//! Declares each field of Docker's objects once: its type, its name in JSON, and its class.

/// How namespaces treat a field. Except for `Object`, a class covers the fields inside it too.
#[derive(Clone, Copy, Debug)]
pub enum Class {
    /// Any value is harmless.
    Open,
    /// Like `Open`, but may hold a password. Only deployers see it.
    Private,
    /// [`crate::access::policy`] checks the value.
    Checked,
    /// Like `Checked`, and only deployers see it.
    CheckedPrivate,
    /// Needs the allowance `privileged` unless it is empty or `default`.
    Privileged,
    /// An object, or a list of objects, with these fields.
    Object(Fields),
}

/// The name and the class of each field of an object.
pub type Fields = &'static [(&'static str, Option<Class>)];

/// Declares structs in which every field is optional in JSON. A field is written as `name: Type => "JsonName" as Class`.
macro_rules! objects {
    (@class) => { None };
    (@class $class:expr) => { Some($class) };
    ($(
        $(#[$doc:meta])*
        pub struct $object:ident {
            $($(#[$attribute:meta])* $visibility:vis $field:ident: $type:ty $(=> $name:literal $(as $class:expr)?)?),* $(,)?
        }
    )*) => {
        $(
            $(#[$doc])*
            #[derive(Clone, Debug, Default, PartialEq, serde::Deserialize)]
            #[serde(default)]
            pub struct $object {
                $($(#[$attribute])* $(#[serde(rename = $name)])? $visibility $field: $type,)*
            }

            impl $object {
                pub const FIELDS: Fields = &[$($(($name, objects!(@class $($class)?)),)?)*];
            }
        )*

        /// The fields of all objects of this module.
        pub const ALL_FIELDS: &[Fields] = &[$($object::FIELDS),*];
    };
}
pub(super) use objects;
