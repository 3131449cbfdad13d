//! One worker's device and objects: how commands change them, and how they are saved and restored.

use std::collections::HashSet;
use std::ops::Range;
use std::time::{Duration, Instant};

use plurix::team::{DeferredWrite, ExternalState, Worker};

use crate::command::Command;
use crate::descriptor::{Descriptor, Id, Strategy};
use crate::device::Device;
use crate::error::{Error, Result};
use crate::journal::{Journal, Operation};
use crate::objects::{Access, Object, Objects, Resource};
use crate::read_back::ReadBack;
use crate::store::{Entry, Partition, Store};
use crate::transfer::{Download, Staging};

/// What a worker has done for fault tolerance since it started or last rolled back.
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct Statistics {
    /// Number of times that the state was saved for a checkpoint.
    pub saves: u64,
    /// Bytes written to the store: descriptors, master copies, read-backs and the journal.
    pub stored_bytes: u64,
    /// The part of `stored_bytes` that was read back while the worker continued.
    pub deferred_bytes: u64,
    /// Total time from the start of a save until its resources were in the store. The latest save
    /// counts only as far as it has paused the worker.
    pub read_back_time: Duration,
    /// Bytes uploaded from the store to the device.
    pub restored_bytes: u64,
    /// Number of passes, copies and uploads that were replayed from the journal.
    pub replayed_commands: u64,
    /// Name and driver of the adapter before the rollback, if the current one differs.
    pub previous_adapter: Option<String>,
}

/// The [`ExternalState`] of a worker that uses a GPU. [`Store::restore`] creates it, and
/// [`Gpu::of`](crate::Gpu::of) borrows it.
pub struct DeviceState {
    pub(crate) device: Device,
    pub(crate) objects: Objects,
    pub(crate) partition: Partition,
    /// The layout fingerprint and the value of [`Gpu::get_or_create`](crate::Gpu::get_or_create).
    pub(crate) root: Option<(u64, Vec<u8>)>,
    /// The attachments that have been cleared since the state was borrowed.
    pub(crate) cleared: HashSet<Id>,
    pub(crate) statistics: Statistics,
    journal: Journal,
    /// The target of the program's own reads.
    staging: Staging,
    read_back: ReadBack,
}

impl DeviceState {
    pub(crate) fn restore(worker: &Worker<'_>, store: Store) -> Result<Self> {
        let device = Device::open(worker.index())?;
        let mut state = Self {
            device,
            objects: Objects::default(),
            partition: Partition::new(worker, store),
            root: None,
            cleared: HashSet::new(),
            statistics: Statistics::default(),
            journal: Journal::new(store),
            staging: Staging::default(),
            read_back: ReadBack::default(),
        };
        let mut adapter = None;
        while let Some((entry, contents)) = state.partition.next_record(worker)? {
            match entry {
                Entry::Adapter(name) => adapter = Some(name),
                Entry::Root(layout, bytes) => state.root = Some((layout, bytes)),
                Entry::Object(name, desc) => {
                    let mut object = state.objects.create(&state.device, &name, &desc)?;
                    if let Object::Resource(resource) = &mut object {
                        (resource.needs_upload, resource.contents) =
                            (!contents.is_empty(), contents);
                    }
                    state.objects.push(object);
                }
            }
        }
        state.record_adapter(worker, adapter)?;
        state.replay(worker)?;
        Ok(state)
    }

    fn record_adapter(&mut self, worker: &Worker<'_>, previous: Option<String>) -> Result<()> {
        let (index, current) = (worker.index(), &self.device.adapter);
        if previous.as_ref() == Some(current) {
            return Ok(());
        }
        if let Some(previous) = &previous {
            plurix::team::warn(format_args!(
                "worker {index} resumes on the adapter {current}, but ran on {previous}; its \
                 results may differ from those of a run without failures"
            ));
        }
        self.statistics.previous_adapter = previous;
        let entry = Entry::Adapter(current.clone());
        self.partition
            .append(worker, "the adapter's name", &entry, 0)?;
        Ok(())
    }

    /// Executes the saved journal. That logs its entries again, which rebuilds the set of inputs.
    fn replay(&mut self, worker: &Worker<'_>) -> Result<()> {
        let (entries, age) = self.partition.read_journal(worker)?;
        let mut rest = &entries[..];
        while !rest.is_empty() {
            let operation;
            (operation, rest) = postcard::take_from_bytes(rest)?;
            match operation {
                Operation::Command(command) => self.submit(worker, &[command])?,
                Operation::Write { id, offset, len } => {
                    let data = rest.split_off(..len);
                    let data =
                        data.ok_or_else(|| Error::invalid("GPU journal", "it is truncated"))?;
                    self.write(worker, id, offset, data)?;
                }
            }
            self.statistics.replayed_commands += 1;
            // Limit the memory that queued commands and uploads occupy.
            if self.statistics.replayed_commands.is_multiple_of(64) {
                self.device.wait("the journal", None)?;
            }
        }
        self.journal.end_replay(age);
        Ok(())
    }

    /// Creates an object, and stores its descriptor.
    pub(crate) fn create(
        &mut self,
        worker: &Worker<'_>,
        label: wgpu::Label<'_>,
        desc: Descriptor,
    ) -> Result<Id> {
        let name = desc.name(label);
        let mut object = self.objects.create(&self.device, &name, &desc)?;
        let entry = Entry::Object(name.clone(), Box::new(desc));
        let len = match &object {
            Object::Resource(it) if it.strategy.is_some() => it.memory.len(),
            _ => 0,
        };
        let contents = self.partition.append(worker, &name, &entry, len)?;
        if let Object::Resource(resource) = &mut object {
            resource.contents = contents;
        }
        Ok(self.objects.push(object))
    }

    /// Uploads a resource from the store, if this is its first use after a rollback.
    fn make_resident(&mut self, worker: &Worker<'_>, id: Id) -> Result<()> {
        let resource = self.objects.resource_mut(id)?;
        if resource.needs_upload {
            let upload = |data: &[u8]| {
                resource
                    .memory
                    .upload(&self.device, &resource.name, 0, data)
            };
            self.partition
                .read(worker, resource.contents.clone(), upload)?;
            resource.needs_upload = false;
            self.statistics.restored_bytes += resource.contents.len() as u64;
        }
        Ok(())
    }

    /// Copies `data` into a resource, starting at byte `offset`.
    pub(crate) fn write(
        &mut self,
        worker: &Worker<'_>,
        id: Id,
        offset: usize,
        data: &[u8],
    ) -> Result<()> {
        let (resource, len) = (self.objects.resource(id)?, data.len());
        let name = &resource.name;
        resource
            .memory
            .check_range(name, &(offset..offset.saturating_add(len)))?;
        match resource.strategy {
            None => {
                return Err(Error::invalid(
                    name,
                    "only render passes can define an attachment",
                ));
            }
            Some(Strategy::Reupload) => {
                self.partition
                    .write(worker, resource.contents.start + offset, data)?;
            }
            Some(_) => self.make_resident(worker, id)?,
        }
        let resource = self.objects.resource_mut(id)?;
        if !resource.needs_upload {
            resource
                .memory
                .upload(&self.device, &resource.name, offset, data)?;
            resource.is_dirty = resource.strategy != Some(Strategy::Reupload);
        }
        let operation = Operation::Write { id, offset, len };
        self.journal
            .record(&self.objects, &[(id, Access::Write)], &operation, data)
    }

    /// Returns `bytes` of a resource, after all submitted commands have finished.
    pub(crate) fn read(
        &mut self,
        worker: &Worker<'_>,
        id: Id,
        bytes: Range<usize>,
    ) -> Result<Vec<u8>> {
        self.make_resident(worker, id)?;
        let resource = self.objects.resource(id)?;
        resource.memory.check_range(&resource.name, &bytes)?;
        if resource.strategy.is_none() && !self.cleared.contains(&id) {
            return Err(Error::Undefined(resource.name.clone()));
        }
        let mut data = Vec::with_capacity(bytes.len());
        let source = (&resource.memory, &*resource.name);
        let download = Download::start(&self.device, source, bytes, &mut self.staging)?;
        download.finish(&self.device, |_, part| {
            data.extend_from_slice(part);
            Ok(())
        })?;
        Ok(data)
    }

    /// Runs `commands` on the device. If one is invalid, none of them has an effect.
    pub(crate) fn submit(&mut self, worker: &Worker<'_>, commands: &[Command]) -> Result<()> {
        let accesses = commands.iter().map(|it| it.accesses(&self.objects));
        let accesses = accesses.collect::<Result<Vec<_>>>()?;
        let mut cleared = self.cleared.clone();
        for &(id, access) in accesses.iter().flatten() {
            let resource = self.objects.resource(id)?;
            match (resource.strategy, access) {
                (None, Access::Clear) => drop(cleared.insert(id)),
                (None, _) if !cleared.contains(&id) => {
                    return Err(Error::Undefined(resource.name.clone()));
                }
                (Some(Strategy::Reupload), Access::Write | Access::Clear) => {
                    return Err(Error::ReadOnly(resource.name.clone()));
                }
                _ => self.make_resident(worker, id)?,
            }
        }
        self.device.submit("commands", |encoder| {
            (commands.iter()).try_for_each(|it| it.encode(&self.objects, encoder))
        })?;
        self.cleared = cleared;
        for (command, accesses) in commands.iter().zip(&accesses) {
            for &(id, access) in accesses {
                self.objects.resource_mut(id)?.is_dirty |= access != Access::Read;
            }
            self.journal
                .record(&self.objects, accesses, &Operation::Command(command), &[])?;
        }
        Ok(())
    }

    /// Copies the changed resources to the store, or adds their queued copies to `deferred`.
    fn save_resources(
        &mut self,
        worker: &Worker<'_>,
        deferred: &mut Vec<(Download, DeferredWrite)>,
    ) -> Result<()> {
        self.device.check("the checkpoint")?;
        let reads_journaled = self.journal.begin_checkpoint();
        let is_due = |resource: &&mut Resource| match resource.strategy {
            Some(Strategy::ReadBack) => resource.is_dirty,
            Some(Strategy::Journal) => resource.is_dirty && reads_journaled,
            Some(Strategy::Reupload) | None => false,
        };
        let mut resources = Vec::from_iter(self.objects.resources_mut().filter(is_due));
        // The worker waits for the small copies, so they must not queue behind the large ones.
        resources.sort_by_key(|resource| resource.contents.len());
        for resource in resources {
            let (source, contents) = ((&resource.memory, &*resource.name), &resource.contents);
            let all = 0..contents.len();
            let download = Download::start(&self.device, source, all, &mut resource.staging)?;
            match self.partition.defer_write(worker, contents)? {
                Some(target) => {
                    deferred.push((download, target));
                    self.statistics.deferred_bytes += contents.len() as u64;
                }
                None => download.finish(&self.device, |at, part| {
                    self.partition.write(worker, contents.start + at, part)
                })?,
            }
            resource.is_dirty = false;
        }
        self.journal.save(worker, &mut self.partition)
    }
}

impl ExternalState for DeviceState {
    fn save(&mut self, worker: &Worker<'_>) -> plurix::Result<()> {
        self.statistics.read_back_time += self.read_back.join();
        let (start, mut deferred) = (Instant::now(), Vec::new());
        let saved = self.save_resources(worker, &mut deferred);
        self.statistics.read_back_time += start.elapsed();
        // Even if the checkpoint is canceled, the writes that have been started must finish.
        self.read_back = ReadBack::spawn(&self.device, deferred);
        saved?;
        self.statistics.saves += 1;
        Ok(())
    }
}
