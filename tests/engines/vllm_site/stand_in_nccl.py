"""Connects vLLM's NCCL weight transfer to the stand-in GPU in RLHF_CUDA, as its GPU number RLHF_SERVER_GPU.

The routes, the validation of their bodies, the order of broadcasts and the loader are vLLM's. Only the communicator is replaced.
"""

import os
from ctypes import CDLL, Structure, byref, c_char, c_int, c_size_t, c_uint, c_void_p, sizeof

import torch

INT8, FLOAT32, SUM = 0, 7, 0


class UniqueId(Structure):
    _fields_ = [("bytes", c_char * 128)]


class Config(Structure):
    _fields_ = [("size", c_size_t), ("magic", c_uint), ("version", c_uint), ("options", c_int * 4), ("net", c_void_p)]


def check(status):
    assert status == 0, status


class Communicator:
    """The part of vLLM's PyNcclCommunicator that weight transfer uses."""

    def __init__(self, unique_id, rank, world_size, device):
        self.cuda, self.nccl = (CDLL(f"{os.environ['RLHF_CUDA']}/{name}") for name in ("libcuda.so.1", "libnccl.so.2"))
        self.context, self.handle = c_void_p(), c_void_p()
        check(self.cuda.cuInit(0))
        check(self.cuda.cuDevicePrimaryCtxRetain(byref(self.context), int(os.environ["RLHF_SERVER_GPU"])))
        check(self.cuda.cuCtxSetCurrent(self.context))
        config, unique_id = Config(sizeof(Config), 0xCAFEBEEF, 21700), UniqueId.from_buffer_copy(unique_id)
        check(self.nccl.ncclCommInitRankConfig(byref(self.handle), world_size, unique_id, rank, byref(config)))
        self.run(self.nccl.ncclAllReduce, torch.zeros(1), c_size_t(1), FLOAT32, SUM)

    def broadcast(self, tensor, src, stream):
        self.run(self.nccl.ncclBroadcast, tensor, c_size_t(tensor.nbytes), INT8, src)

    def destroy(self):
        check(self.nccl.ncclCommAbort(self.handle))

    def run(self, collective, tensor, *arguments):
        buffer, size = c_void_p(), c_size_t(tensor.nbytes)
        check(self.cuda.cuCtxSetCurrent(self.context))
        check(self.cuda.cuMemAlloc_v2(byref(buffer), size))
        check(collective(buffer, buffer, *arguments, self.handle, None))
        check(self.cuda.cuMemcpyDtoH_v2(c_void_p(tensor.data_ptr()), buffer, size))
        check(self.cuda.cuMemFree_v2(buffer))


def install():
    if "RLHF_SERVER_GPU" not in os.environ:
        return
    from vllm.distributed.weight_transfer import nccl_common

    nccl_common.uid_init_process_group = Communicator
    for name in ("current_device_index", "synchronize", "empty_cache"):
        setattr(torch.accelerator, name, lambda *_: 0)
    torch.cuda.current_stream = lambda *_: None
