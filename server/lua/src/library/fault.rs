//! Errors of library functions, and their wording for scripts.

use mlua::Lua;
use std::borrow::Cow;

/// Why a function of a library fails. It is boxed so that results without one are passed in a register.
#[derive(Debug, Clone, thiserror::Error)]
#[error(transparent)]
pub(super) struct Fault(Box<Reason>);

#[derive(Debug, Clone, thiserror::Error)]
enum Reason {
    /// An argument is wrong, counted from 1. Lua names the function, too.
    #[error("bad argument #{0} ({1})")]
    Argument(usize, Cow<'static, str>),
    /// Anything else.
    #[error("{0}")]
    Text(Cow<'static, str>),
    /// An error of Lua's own, which has no source location.
    #[error("{0}")]
    Lua(mlua::Error),
}

impl Fault {
    #[cold]
    pub(super) fn argument(index: usize, text: impl Into<Cow<'static, str>>) -> Self {
        Self(Box::new(Reason::Argument(index, text.into())))
    }

    #[cold]
    pub(super) fn text(text: impl Into<Cow<'static, str>>) -> Self {
        Self(Box::new(Reason::Text(text.into())))
    }

    /// A text would take more memory than the script may have.
    #[cold]
    pub(super) fn too_long() -> Self {
        Self::text("not enough memory")
    }

    /// The error for the script, worded and placed as `luaL_error` and `luaL_argerror` do it.
    #[cold]
    pub(super) fn raise(self, lua: &Lua) -> mlua::Error {
        let text = match *self.0 {
            Reason::Argument(index, text) => name_argument(lua, index, &text),
            Reason::Text(text) => text.into_owned(),
            Reason::Lua(mlua::Error::RuntimeError(text)) => {
                let text = text.split("\nstack traceback:").next().unwrap_or_default();
                return mlua::Error::runtime(text);
            }
            Reason::Lua(error) => return error,
        };
        mlua::Error::RuntimeError(place(lua) + &text)
    }
}

impl From<mlua::Error> for Fault {
    #[cold]
    fn from(error: mlua::Error) -> Self {
        Self(Box::new(Reason::Lua(error)))
    }
}

/// Where the script calls the running function: nothing if it is called by another library.
fn place(lua: &Lua) -> String {
    let place = lua.inspect_stack(1, |caller| {
        let line = caller.current_line().filter(|line| *line > 0)?;
        Some(format!("{}:{line}: ", caller.source().short_src?))
    });
    place.flatten().unwrap_or_default()
}

fn name_argument(lua: &Lua, index: usize, text: &str) -> String {
    let called = lua.inspect_stack(0, |function| {
        let names = function.names();
        (names.name.map(Cow::into_owned), names.name_what == Some("method"))
    });
    let (name, is_method) = called.unwrap_or_default();
    let name = name.as_deref().unwrap_or("?");
    // The object before the colon is not counted.
    match index {
        1 if is_method => format!("calling '{name}' on bad self ({text})"),
        _ => format!("bad argument #{} to '{name}' ({text})", index - usize::from(is_method)),
    }
}
