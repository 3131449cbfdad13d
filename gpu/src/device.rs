//! A wgpu device whose errors and loss are returned as values, instead of causing panics.

use std::sync::{Arc, Mutex, OnceLock, PoisonError};

use pollster::block_on;

use crate::error::{Error, Result};

/// The position of a submission in the queue.
pub(crate) type Submission = u64;

#[derive(Clone)]
pub(crate) struct Device {
    pub(crate) inner: wgpu::Device,
    pub(crate) queue: wgpu::Queue,
    pub(crate) limits: wgpu::Limits,
    /// Name and driver version of the adapter.
    pub(crate) adapter: String,
    /// The interface beneath `inner`. Its `poll` does not panic after a driver reset.
    core: Arc<wgpu::wgc::device::Device>,
    /// The interface beneath `queue`, whose submission numbers `core` accepts.
    core_queue: Arc<wgpu::wgc::device::queue::Queue>,
    /// The first error since the previous [`check`](Self::check).
    error: Arc<Mutex<Option<wgpu::Error>>>,
    /// The driver's reason for the loss of the device.
    loss: Arc<OnceLock<String>>,
}

impl Device {
    /// Opens a device with the adapter's limits, and with the WebGPU features that it has.
    pub(crate) fn open(worker: usize) -> Result<Self> {
        let adapter = select_adapter(worker)?;
        let info = adapter.get_info();
        let name = format!("{} with driver {}", info.name, info.driver_info);
        let request = adapter.request_device(&wgpu::DeviceDescriptor {
            required_features: adapter.features() & wgpu::Features::all_webgpu_mask(),
            required_limits: adapter.limits(),
            ..Default::default()
        });
        let (inner, queue) = block_on(request).map_err(|error| Error::NoDevice {
            adapter: name.clone(),
            reason: error.to_string(),
        })?;
        let device = Self {
            core: inner.as_core().expect("Vulkan devices are native"),
            core_queue: queue.as_core().expect("Vulkan queues are native"),
            limits: inner.limits(),
            inner,
            queue,
            adapter: name,
            error: Arc::default(),
            loss: Arc::default(),
        };
        let (first, loss) = (Arc::clone(&device.error), Arc::clone(&device.loss));
        device.inner.on_uncaptured_error(Arc::new(move |error| {
            let mut first = first.lock().unwrap_or_else(PoisonError::into_inner);
            first.get_or_insert(error);
        }));
        device.inner.set_device_lost_callback(move |_, reason| {
            loss.get_or_init(|| reason);
        });
        Ok(device)
    }

    /// Fails if the device is lost, or if wgpu has reported an error since the previous call. The
    /// error is attributed to `object`.
    pub(crate) fn check(&self, object: &str) -> Result<()> {
        let error = self.error.lock();
        let error = error.unwrap_or_else(PoisonError::into_inner).take();
        self.check_loss(object)?;
        match error {
            None => Ok(()),
            Some(wgpu::Error::OutOfMemory { .. }) => Err(Error::OutOfMemory(object.to_owned())),
            Some(error) => Err(Error::invalid(object, error.to_string().trim_end())),
        }
    }

    /// Fails if the device is lost. Unlike [`check`](Self::check), any thread may call this.
    pub(crate) fn check_loss(&self, object: &str) -> Result<()> {
        if self.core.is_valid() {
            return Ok(());
        }
        let reason = self.loss.get().filter(|reason| !reason.is_empty());
        let reason = reason.map_or("it was destroyed", String::as_str);
        // Some failed allocations invalidate the device. A rollback would only repeat them.
        if reason == wgpu::hal::DeviceError::OutOfMemory.to_string() {
            return Err(Error::OutOfMemory(object.to_owned()));
        }
        Err(Error::DeviceLost(reason.to_owned()))
    }

    /// Submits the pending uploads and the commands that `encode` records, unless they are invalid.
    pub(crate) fn submit(
        &self,
        object: &str,
        encode: impl FnOnce(&mut wgpu::CommandEncoder) -> Result<()>,
    ) -> Result<Submission> {
        let mut encoder = self.inner.create_command_encoder(&Default::default());
        encode(&mut encoder)?;
        let commands = encoder.finish();
        self.check(object)?;
        let commands = commands.as_core().expect("Vulkan commands are native");
        let submission = self.core_queue.submit(&[commands]);
        self.check(object)?;
        submission.ok_or_else(|| Error::invalid(object, "the submission was rejected"))
    }

    /// Waits until the device has finished `submission`, or all submitted work if that is `None`.
    pub(crate) fn wait(&self, object: &str, submission: Option<Submission>) -> Result<()> {
        let polled = self.core.poll(wgpu_types::PollType::Wait {
            submission_index: submission,
            timeout: None,
        });
        self.check_loss(object)?;
        polled.map_err(|error| Error::DeviceLost(error.to_string()))?;
        Ok(())
    }
}

/// Spreads the workers over the adapters of the fastest kind.
fn select_adapter(worker: usize) -> Result<wgpu::Adapter> {
    let instance = wgpu::Instance::new(wgpu::InstanceDescriptor {
        backends: wgpu::Backends::VULKAN,
        ..wgpu::InstanceDescriptor::new_without_display_handle_from_env()
    });
    let mut adapters = block_on(instance.enumerate_adapters(wgpu::Backends::VULKAN));
    let rank = |adapter: &wgpu::Adapter| match adapter.get_info().device_type {
        wgpu::DeviceType::DiscreteGpu => 0,
        wgpu::DeviceType::IntegratedGpu => 1,
        wgpu::DeviceType::VirtualGpu | wgpu::DeviceType::Other => 2,
        wgpu::DeviceType::Cpu => 3,
    };
    let best = adapters.iter().map(rank).min().ok_or(Error::NoAdapter)?;
    adapters.retain(|adapter| rank(adapter) == best);
    Ok(adapters.swap_remove(worker % adapters.len()))
}
