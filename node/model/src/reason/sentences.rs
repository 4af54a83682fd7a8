//! Defines an enum together with the sentence of each variant.

use super::{Reason, Refusal, Refusals};

/// Each variant has the form `Name { detail: Type } = "kind", "A sentence with its {detail}";`. Either all variants have a
/// kind, or none.
///
/// The same template writes the sentence and reads it back. The first variant that fits is chosen, so a specific sentence
/// must precede a general one.
macro_rules! sentences {
    (
        $(#[$doc:meta])*
        pub enum $name:ident {$(
            $(#[$variant_doc:meta])*
            $variant:ident $({ $($detail:ident: $type:ty),+ })? = $kind:literal, $sentence:literal;
        )+}
    ) => {
        sentences! {
            $(#[$doc])*
            #[derive(serde::Serialize, serde::Deserialize)]
            pub enum $name {$(
                $(#[$variant_doc])*
                $variant $({ $($detail: $type),+ })? = $sentence;
            )+}
        }

        impl $name {
            pub(super) fn kind(&self) -> &'static str {
                match self {
                    $(Self::$variant $({ $($detail: _),+ })? => $kind,)+
                }
            }
        }

        impl super::sentences::Texts for $name {
            fn texts_mut(&mut self) -> Vec<&mut String> {
                let mut texts = Vec::new();
                match self {$(
                    Self::$variant $({ $($detail),+ })? => { $($(texts.extend(super::sentences::Texts::texts_mut($detail));)+)? }
                )+}
                texts
            }
        }
    };
    (
        $(#[$doc:meta])*
        pub enum $name:ident {$(
            $(#[$variant_doc:meta])*
            $variant:ident $({ $($detail:ident: $type:ty),+ })? = $sentence:literal;
        )+}
    ) => {
        $(#[$doc])*
        #[derive(Clone, PartialEq, Eq)]
        pub enum $name {$(
            $(#[$variant_doc])*
            $variant $({ $($detail: $type),+ })?,
        )+}

        impl std::fmt::Display for $name {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                match self {$(
                    Self::$variant $({ $($detail),+ })? => write!(f, $sentence $($(, $detail = $detail)+)?),
                )+}
            }
        }

        impl std::fmt::Debug for $name {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                std::fmt::Debug::fmt(&self.to_string(), f)
            }
        }

        impl super::stored::Sentences for $name {
            const VARIANTS: &[super::stored::Variant<Self>] = &[$(
                ($sentence, |_details| Some(Self::$variant $({ $($detail: _details.read(stringify!($detail))?),+ })?)),
            )+];
        }
    };
}

pub(super) use sentences;

/// A reason or one of its details.
pub(super) trait Texts {
    fn texts_mut(&mut self) -> Vec<&mut String> {
        Vec::new()
    }
}

impl Texts for i32 {}
impl Texts for u32 {}
impl Texts for u64 {}
impl Texts for usize {}

impl Texts for String {
    fn texts_mut(&mut self) -> Vec<&mut String> {
        vec![self]
    }
}

impl Texts for Refusal {
    fn texts_mut(&mut self) -> Vec<&mut String> {
        vec![&mut self.text]
    }
}

impl Texts for Refusals {
    fn texts_mut(&mut self) -> Vec<&mut String> {
        self.0.texts_mut()
    }
}

impl Texts for Box<Reason> {
    fn texts_mut(&mut self) -> Vec<&mut String> {
        Reason::texts_mut(self)
    }
}
