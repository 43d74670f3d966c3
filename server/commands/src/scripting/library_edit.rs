//! How FUNCTION LOAD, RESTORE, DELETE and FLUSH change the libraries of the cluster.

use larder_base::libraries::{BYTES_MAX, Libraries};
use larder_base::shared_map::SharedMap;
use larder_base::text::Text;
use larder_engine::CommandError;
use larder_engine::client::PortKind;
use larder_engine::flow::Flow;
use larder_engine::node::metadata_update::agree;
use larder_engine::node::{ConnectionContext, NodePort};
use larder_engine::scripts::functions::{Functions, Library};
use larder_protocol::ReplyBuffer;
use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

pub(super) enum Edit {
    /// Adds libraries. Only with `replace` may one have the name of an existing library.
    Add {
        libraries: Vec<Library>,
        replace: bool,
        /// The quotes around the name in the "already exists" error: Redis quotes it for LOAD, but not for RESTORE.
        quote: &'static [u8],
    },
    /// Deletes all libraries and adds these.
    Reset(Vec<Library>),
    Delete(Vec<u8>),
}

impl Edit {
    /// Has the metadata group record the edit, and answers with what `done` writes once all nodes have it.
    pub fn run(self, context: &ConnectionContext<'_>, done: impl FnOnce(&mut ReplyBuffer)) -> Flow {
        let (node, port, mut reply) = (Arc::clone(context.node), context.session.port, ReplyBuffer::default());
        done(&mut reply);
        Flow::Wait(Box::pin(async move {
            if let Err(error) = self.commit(&node, port).await {
                reply.truncate(0);
                error.write(&mut reply);
            }
            reply.take()
        }))
    }

    async fn commit(&self, node: &Arc<dyn NodePort>, port: PortKind) -> Result<(), CommandError> {
        let scripts = &node.clients().scripts;
        let next = || {
            scripts.install(&node.libraries());
            let before = scripts.functions();
            let texts = self.applied(&before, |name| port.is_cluster() && before.repeats.is_expected(name))?;
            match texts.bytes() > BYTES_MAX {
                true => Err(CommandError::text("ERR the libraries would take more than 4 MiB together")),
                false => Ok(Libraries { version: before.source.version + 1, texts }),
            }
        };
        let libraries = agree("functions", &scripts.changes, next, |libraries| node.set_libraries(libraries)).await?;
        scripts.install(&libraries);
        let names = match self {
            Self::Add { libraries, .. } => Some(libraries.iter().map(|one| one.name.clone().into_bytes()).collect()),
            Self::Delete(name) => Some(vec![name.clone()]),
            Self::Reset(_) => None,
        };
        scripts.functions().repeats.acknowledged(names.as_deref());
        Ok(())
    }

    /// The code of all libraries after the edit. `is_repeat` says whether a library may already be as the edit leaves
    /// it.
    fn applied(&self, before: &Functions, is_repeat: impl Fn(&[u8]) -> bool) -> Result<SharedMap<Text>, CommandError> {
        match self {
            Self::Add { libraries, replace, quote } => {
                let may_replace = |new: &Library| {
                    let name = new.name.as_bytes();
                    *replace || is_repeat(name) && before.source.texts.get(name) == Some(&new.text)
                };
                add(before, libraries, quote, may_replace)
            }
            Self::Reset(libraries) => add(&Functions::default(), libraries, b"", |_| false),
            Self::Delete(name) => {
                let mut texts = before.source.texts.clone();
                let is_found = texts.remove(name).is_some() || is_repeat(name);
                is_found.then_some(texts).ok_or(CommandError::text("ERR Library not found"))
            }
        }
    }
}

/// Refuses a second library, and a second function, of one name.
fn add(
    before: &Functions,
    added: &[Library],
    quote: &[u8],
    may_replace: impl Fn(&Library) -> bool,
) -> Result<SharedMap<Text>, CommandError> {
    let (mut texts, mut latest) = (before.source.texts.clone(), BTreeMap::new());
    for library in added {
        let name = library.name.as_bytes();
        if texts.get(name).is_some() && !may_replace(library) {
            return Err(CommandError::repeating(&[b"ERR Library ", quote, name, quote, b" already exists"]));
        }
        texts.insert(Text(name.into()), library.text.clone());
        latest.insert(&library.name, library);
    }
    let mut names = HashSet::new();
    for function in latest.values().flat_map(|library| &library.functions) {
        let stays = before.find(function.name.as_bytes()).is_some_and(|(other, _)| !latest.contains_key(&other.name));
        if stays || !names.insert(function.name.to_ascii_lowercase()) {
            return Err(CommandError::repeating(&[b"ERR Function ", function.name.as_bytes(), b" already exists"]));
        }
    }
    Ok(texts)
}
