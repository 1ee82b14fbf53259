//! Starting and stopping the containers of a pod.
//!
//! # Layout
//! | module | what it holds |
//! | --- | --- |
//! | [`backoff`] | the restart delays that users see as `CrashLoopBackOff` and `ImagePullBackOff` |
//! | [`hooks`] | lifecycle hooks: `postStart` and `preStop` |
//! | [`image_pull`] | makes sure that a container has its image |
//! | `pushed_image` | decides which pushed image a pod may run |
//! | `image_pins` | the digests of the pushed images that a pod has used |
//! | [`removed_images`] | deletes the copies of pushed images that the cluster no longer has |
//! | [`observed`] | the observed state of a pod |
//! | [`plan`] | what to do next for a pod that should run |
//! | [`resize`] | compares cgroups with the specification, and updates them |
//! | [`restart_all`] | removes all containers when a rule of one demands it |
//! | `start` | starts one container |
//! | [`steps`] | executes the steps of a [`plan`] in order |
//! | [`stop`] | stops containers with their hooks and grace periods |
//! | [`turn`] | holds a pod while another pod of its Deployment has their claim |

pub mod backoff;
pub mod hooks;
pub(crate) mod image_pins;
pub mod image_pull;
pub mod observed;
pub mod plan;
mod pushed_image;
pub mod removed_images;
pub mod resize;
pub mod restart_all;
mod start;
pub mod steps;
pub mod stop;
pub mod turn;
