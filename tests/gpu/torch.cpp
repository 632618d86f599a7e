// `libtorch_cuda.so` of the stand-in GPU: every operator on its tensors is computed by libtorch's own operator for the
// CPU, which sees the same memory as a tensor of the CPU.

#include <ATen/CPUGeneratorImpl.h>
#include <ATen/EmptyTensor.h>
#include <ATen/core/LegacyTypeDispatch.h>
#include <ATen/core/dispatch/Dispatcher.h>
#include <ATen/detail/CUDAHooksInterface.h>
#include <ATen/ops/_reshape_alias_native.h>
#include <ATen/ops/as_strided_native.h>
#include <ATen/ops/empty_like.h>
#include <ATen/ops/randperm.h>
#include <ATen/ops/view_native.h>
#include <c10/core/CPUAllocator.h>
#include <torch/library.h>

#include <sys/mman.h>

#include <atomic>
#include <map>
#include <mutex>
#include <set>

#include "../../kernels/src/cuda/allocator.h"
#include "c10.h"
#include "torch.h"

namespace {

using at::Tensor;
using c10::IValue;
using c10::StorageImpl;
using gpu::races::Use;
using Stack = torch::jit::Stack;

constexpr const char *NOT_PERMITTED = "CUDA error: operation not permitted when stream is capturing: ";

gpu::Stream *current_stream(int device) { return c10::cuda::getCurrentCUDAStream(device).handle(); }

// ── Memory ──

// Host memory that counts as a GPU's until it ends.
struct Charged {
    c10::DataPtr data;
    ~Charged() { gpu::give_back(data.get()); }
};

std::string in_units(size_t bytes) {
    char text[64];
    const bool large = bytes >= size_t(1) << 30;
    std::snprintf(text, sizeof text, "%.2f %s", double(bytes) / double(1 << (large ? 30 : 20)), large ? "GiB" : "MiB");
    return text;
}

c10::DataPtr charge(c10::DataPtr data, size_t bytes, int device) {
    if (!gpu::take(device, current_stream(device), data.get(), bytes)) {
        const auto [free, total] = gpu::memory(device);
        TORCH_CHECK_WITH(OutOfMemoryError, false, "CUDA out of memory. Tried to allocate ", in_units(bytes), ". GPU ",
            device, " has a total capacity of ", in_units(total), " of which ", in_units(free), " is free.");
    }
    void *start = data.get();
    const auto end = [](void *charged) { delete static_cast<Charged *>(charged); };
    return {start, new Charged{std::move(data)}, end, c10::Device(c10::kCUDA, c10::DeviceIndex(device))};
}

// Zeros that take no room until they are written.
c10::DataPtr untouched(size_t bytes) {
    using Pages = std::pair<void *, size_t>;
    void *start = mmap(nullptr, bytes, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE, -1, 0);
    TORCH_CHECK(start != MAP_FAILED, "no addresses for ", in_units(bytes));
    const auto end = [](void *context) {
        const std::unique_ptr<Pages> pages(static_cast<Pages *>(context));
        munmap(pages->first, pages->second);
    };
    return {start, new Pages(start, bytes), end, c10::kCPU};
}

c10::DataPtr new_block(size_t bytes, int device) {
    return charge(gpu::is_idle() && bytes ? untouched(bytes) : c10::GetCPUAllocator()->allocate(bytes), bytes, device);
}

// Allocates each tensor anew, except during a capture. A private pool then keeps freed blocks for its graphs, and hands them
// out again to later allocations of the same size.
class Allocator final : public CachingAllocator {
public:
    c10::DataPtr allocate_on(int device, size_t bytes) {
        gpu::Stream *stream = current_stream(device);
        c10::DataPtr data = bytes > 0 && gpu::captures(stream) ? from_pool(stream, bytes) : new_block(bytes, device);
        gpu::queue(stream, [start = data.get(), bytes] { gpu::poison(start, bytes); });
        return data;
    }

    c10::DataPtr allocate(size_t bytes) override { return allocate_on(c10::cuda::current_device(), bytes); }
    void copy_data(void *to, const void *from, size_t bytes) const override { default_copy_data(to, from, bytes); }

    void beginAllocateToPool(c10::DeviceIndex, c10::MempoolId_t id, std::function<bool(CUstream_st *)> filter) override {
        const std::lock_guard held(lock_);
        const auto [entry, is_new] = pools_.try_emplace(id);
        Pool &pool = entry->second;
        TORCH_CHECK(is_new || (pool.references > 0 && !pool.filter), "the pool is released, or in use by another capture");
        pool.references++;
        pool.filter = std::move(filter);
    }
    void endAllocateToPool(c10::DeviceIndex, c10::MempoolId_t id) override {
        const std::lock_guard held(lock_);
        pools_.at(id).filter = nullptr;
    }
#if TORCH_VERSION_MINOR >= 13
    void markCaptureBegin(c10::DeviceIndex) override { captures_++; }
    void markCaptureEnd(c10::DeviceIndex) override { captures_--; }
#endif
    void releasePool(c10::DeviceIndex, c10::MempoolId_t id) override {
        const std::lock_guard held(lock_);
        pools_.at(id).references--;
    }
    void emptyCache(c10::MempoolId_t) override {
        const std::lock_guard held(lock_);
        for (auto &[id, pool] : pools_)
            if (pool.references == 0) pool.free.clear();
    }

    bool initialized() override { return true; }
    void recordStream(const c10::DataPtr &, c10::Stream) override { TORCH_CHECK(false, "the stand-in GPU has no record_stream"); }
    c10::CachingDeviceAllocator::DeviceStats getDeviceStats(c10::DeviceIndex) override { return {}; }
    void resetAccumulatedStats(c10::DeviceIndex) override {}
    void resetPeakStats(c10::DeviceIndex) override {}

private:
    struct Pool {
        int references = 0;
        // Set during a capture.
        std::function<bool(CUstream_st *)> filter;
        std::multimap<size_t, c10::DataPtr> free;
    };
    struct Pooled {
        Allocator *allocator;
        c10::MempoolId_t pool;
        size_t bytes;
        c10::DataPtr block;
    };

    std::mutex lock_;
    std::map<c10::MempoolId_t, Pool> pools_;
    std::atomic<int> captures_ = 0;

    c10::DataPtr from_pool(gpu::Stream *stream, size_t bytes) {
        TORCH_CHECK(TORCH_VERSION_MINOR < 13 || captures_ > 0, "the allocator was not told of this capture");
        const std::lock_guard held(lock_);
        for (auto &[id, pool] : pools_) {
            if (!pool.filter || !pool.filter(reinterpret_cast<CUstream_st *>(stream))) continue;
            auto cached = pool.free.extract(bytes);
            c10::DataPtr block = cached ? std::move(cached.mapped()) : new_block(bytes, stream->device);
            void *start = block.get();
            const c10::Device where = block.device();
            return {start, new Pooled{this, id, bytes, std::move(block)}, give_back, where};
        }
        TORCH_CHECK(false, NOT_PERMITTED, "memory is allocated outside a private pool");
    }

    static void give_back(void *context) {
        const std::unique_ptr<Pooled> pooled(static_cast<Pooled *>(context));
        const std::lock_guard held(pooled->allocator->lock_);
        Pool &pool = pooled->allocator->pools_.at(pooled->pool);
        if (pool.references > 0) pool.free.emplace(pooled->bytes, std::move(pooled->block));
    }
};

// libtorch may still use it when the process ends.
Allocator &gpu_memory = *new Allocator;
REGISTER_ALLOCATOR(c10::kCUDA, &gpu_memory)

// The same memory for operators of the CPU, which do not own it.
c10::Storage lent(const c10::Storage &storage) {
    return c10::Storage(c10::Storage::use_byte_size_t(), storage.nbytes(),
        c10::DataPtr(const_cast<void *>(storage.data()), c10::kCPU), c10::GetCPUAllocator(), true);
}

Tensor lent(const Tensor &tensor, const c10::Storage &storage) {
    Tensor host = at::detail::make_tensor<c10::TensorImpl>(
        c10::Storage(storage), c10::DispatchKeySet(c10::DispatchKey::CPU), tensor.dtype());
    host.unsafeGetTensorImpl()->set_sizes_and_strides(tensor.sizes(), tensor.strides(), tensor.storage_offset());
    return host;
}

// Memory that an operator of the CPU has allocated becomes a GPU's.
c10::DataPtr take_over(StorageImpl &host, int device) {
    // A tensor that is resized during a capture has no contents yet.
    if (gpu::captures(current_stream(device))) return gpu_memory.allocate_on(device, host.nbytes());
    return charge(host.set_data_ptr(c10::DataPtr(host.mutable_data(), c10::kCPU)), host.nbytes(), device);
}

// ── Random numbers ──

// A GPU's own generator: one of the CPU's.
struct Dice final : c10::GeneratorImpl {
    at::Generator host = at::detail::createCPUGenerator();

    explicit Dice(c10::DeviceIndex device)
        : GeneratorImpl(c10::Device(c10::kCUDA, device), c10::DispatchKeySet(c10::DispatchKey::CUDA)) {}
    void set_current_seed(uint64_t seed) override { host.set_current_seed(seed); }
    void set_offset(uint64_t offset) override { host.set_offset(offset); }
    uint64_t get_offset() const override { return host.get_offset(); }
    uint64_t current_seed() const override { return host.current_seed(); }
    uint64_t seed() override { return host.seed(); }
    void set_state(const c10::TensorImpl &state) override { host.unsafeGetGeneratorImpl()->set_state(state); }
    c10::intrusive_ptr<c10::TensorImpl> get_state() const override {
        return host.unsafeGetGeneratorImpl()->get_state();
    }

private:
    Dice *clone_impl() const override {
        auto *copy = new Dice(device().index());
        copy->host = host.clone();
        return copy;
    }
};

const at::Generator &dice(c10::DeviceIndex device) {
    static const std::vector<at::Generator> all = [] {
        std::vector<at::Generator> all;
        for (int i = 0; i < gpu::count(); i++) all.push_back(at::make_generator<Dice>(c10::DeviceIndex(i)));
        return all;
    }();
    return all.at(device < 0 ? c10::cuda::current_device() : device);
}

// ── Operators ──

// Whether an operator of GPUs takes this tensor although it is on another device.
bool takes(const c10::OperatorHandle &op, const c10::Argument &argument, const Tensor &tensor) {
    const std::string &name = op.operator_name().name;
    if (name == "aten::copy_" || name == "aten::copy" || argument.name() == "indices") return true;
    // A tensor without dimensions lends its number.
    if (!tensor.is_cpu() || tensor.dim() != 0 || (argument.alias_info() && argument.alias_info()->isWrite())) return false;
    static const std::set<std::string> others = {"aten::masked_fill", "aten::masked_fill_", "aten::index_put",
        "aten::index_put_", "aten::_index_put_impl_", "aten::index_fill", "aten::index_fill_", "aten::fill_", "aten::fill",
        "aten::where"};
    return op.hasTag(at::Tag::pointwise) || others.count(name) || name.rfind("aten::_foreach_", 0) == 0;
}

// Whether a capture records the operator. What changes no memory is done at once.
bool is_work(const c10::OperatorHandle &op) {
    if (op.hasTag(at::Tag::inplace_view) || op.operator_name().name == "aten::_unsafe_view") return false;
    for (const c10::Argument &argument : op.schema().arguments())
        if (argument.alias_info() && !argument.alias_info()->isWrite()) return false;
    return true;
}

// One call of an operator: its tensors as the CPU sees them, and its results as the GPU does.
class Call {
public:
    Call(const c10::OperatorHandle &op, const IValue *arguments, size_t count) : op_(op) {
        for (size_t i = 0; i < count; i++) find_device(arguments[i]);
        if (device_ < 0) device_ = c10::cuda::current_device();
        captured_ = gpu::captures(current_stream(device_)) && is_work(op);
    }

    int device() const { return device_; }
    bool captured() const { return captured_; }

    IValue on_host(const IValue &x, const c10::Argument &argument) {
        if (x.isTensor()) return on_host(x.toTensor(), argument);
        if (x.isDevice()) return c10::Device(c10::kCPU);
        if (x.isStorage()) return lend(x.toStorage());
        if (x.isGenerator()) return static_cast<Dice *>(x.toGenerator().unsafeGetGeneratorImpl())->host;
        if (x.isTensorList()) {
            c10::List<Tensor> list;
            for (const Tensor &item : x.toTensorVector()) list.push_back(on_host(item, argument));
            return list;
        }
        if (x.isOptionalTensorList()) {
            c10::List<std::optional<Tensor>> list;
            for (const std::optional<Tensor> &item : x.toOptionalTensorVector())
                list.push_back(item ? std::optional(on_host(*item, argument)) : std::nullopt);
            return list;
        }
        if (x.isNone() && op_.hasTag(at::Tag::nondeterministic_seeded) && argument.name() == "generator")
            return static_cast<Dice *>(dice(device_).unsafeGetGeneratorImpl())->host;
        return x;
    }

    IValue on_gpu(const IValue &x) {
        if (x.isTensor()) return on_gpu(x.toTensor());
        if (!x.isTensorList()) return x;
        c10::List<Tensor> list;
        for (const Tensor &item : x.toTensorVector()) list.push_back(on_gpu(item));
        return list;
    }

    // Tensors that were written may have another size now, and other memory.
    void follow() {
        for (const auto &[ours, host] : tensors_) {
            if (!ours.is_cuda()) continue;
            c10::TensorImpl *impl = ours.unsafeGetTensorImpl();
            c10::Storage storage = ours.storage();
            if (host.storage().data() != storage.data() || host.storage().nbytes() != storage.nbytes()) {
                const c10::Storage now = return_storage(host.storage());
                if (!now.is_alias_of(storage)) impl->set_storage_keep_dtype(now);
            }
            if (host.sizes() != ours.sizes() || host.strides() != ours.strides() ||
                host.storage_offset() != ours.storage_offset())
                impl->set_sizes_and_strides(host.sizes(), host.strides(), host.storage_offset());
        }
    }

private:
    const c10::OperatorHandle &op_;
    int device_ = -1;
    bool captured_;
    // What was given, and what the CPU's operator gets for it.
    std::vector<std::pair<Tensor, Tensor>> tensors_;
    std::vector<std::pair<c10::Storage, c10::Storage>> storages_;

    void find_device(const IValue &x) {
        const auto look = [&](const Tensor &tensor) {
            if (device_ < 0 && tensor.defined() && tensor.is_cuda()) device_ = tensor.device().index();
        };
        if (x.isTensor()) look(x.toTensor());
        else if (x.isDevice() && x.toDevice().is_cuda() && x.toDevice().has_index()) device_ = x.toDevice().index();
        else if (x.isTensorList())
            for (const Tensor &item : x.toTensorVector()) look(item);
    }

    Tensor on_host(const Tensor &tensor, const c10::Argument &argument) {
        if (!tensor.defined()) return tensor;
        if (!tensor.is_cuda() || tensor.device().index() != device_)
            TORCH_CHECK(takes(op_, argument, tensor),
                "Expected all tensors to be on the same device, but found at least two devices, cuda:", device_, " and ",
                tensor.device(), "!");
        if (!tensor.is_cuda() && captured_) {
            TORCH_CHECK(tensor.dim() == 0 && !op_.schema().name().starts_with("aten::copy"),
                NOT_PERMITTED, op_.operator_name(), " reads or writes memory of the host");
            // The graph keeps the number as it is now.
            return tensor.clone();
        }
        const Tensor host = tensor.is_cuda() ? lent(tensor, lend(tensor.storage())) : tensor;
        tensors_.emplace_back(tensor, host);
        return host;
    }

    c10::Storage lend(const c10::Storage &storage) {
        for (const auto &[ours, host] : storages_)
            if (ours.is_alias_of(storage)) return host;
        storages_.emplace_back(storage, lent(storage));
        return storages_.back().second;
    }

    Tensor on_gpu(const Tensor &host) {
        if (!host.defined()) return host;
        for (const auto &[ours, theirs] : tensors_)
            if (theirs.is_same(host)) return ours;
        Tensor tensor = at::detail::make_tensor<c10::TensorImpl>(
            return_storage(host.storage()), c10::DispatchKeySet(c10::DispatchKey::CUDA), host.dtype());
        tensor.unsafeGetTensorImpl()->set_sizes_and_strides(host.sizes(), host.strides(), host.storage_offset());
        return tensor;
    }

    // The storage on the GPU that has the memory of one of the CPU's operator.
    c10::Storage return_storage(const c10::Storage &host) {
        for (const auto &[ours, theirs] : storages_) {
            if (!theirs.is_alias_of(host)) continue;
            if (host.data() != ours.data())
                ours.unsafeGetStorageImpl()->set_data_ptr_noswap(take_over(*host.unsafeGetStorageImpl(), device_));
            ours.unsafeGetStorageImpl()->set_nbytes(host.nbytes());
            return ours;
        }
        c10::Storage made(c10::Storage::use_byte_size_t(), host.nbytes(),
            take_over(*host.unsafeGetStorageImpl(), device_), &gpu_memory, true);
        storages_.emplace_back(made, host);
        return made;
    }
};

// The defined tensors of an argument or a result.
std::vector<Tensor> tensors_of(const IValue &x) {
    std::vector<Tensor> all;
    if (x.isTensor()) all = {x.toTensor()};
    else if (x.isList())
        for (const IValue &item : x.toListRef())
            if (item.isTensor()) all.push_back(item.toTensor());
    std::erase_if(all, [](const Tensor &tensor) { return !tensor.defined(); });
    return all;
}

// Whether the host waits for the GPU in this call: for a copy, a value, or a size that depends on values.
bool synchronizes(const c10::OperatorHandle &op, const IValue *given) {
    const auto &arguments = op.schema().arguments();
    if (op.operator_name().name == "aten::copy_")
        return given[0].toTensor().is_cuda() != given[1].toTensor().is_cuda() && !given[2].toBool();
    for (size_t i = 0; i < arguments.size(); i++) {
        if (arguments[i].name() == "output_size" && !given[i].isNone()) return false;
        // A mask among the indices goes through `nonzero`.
        if (arguments[i].name() == "indices" && given[i].isList())
            return std::ranges::any_of(tensors_of(given[i]), [](const Tensor &x) { return x.scalar_type() == at::kBool; });
    }
    return op.hasTag(at::Tag::data_dependent_output) || op.hasTag(at::Tag::dynamic_output_shape);
}

// Tells the race detector of an access to all bytes from a tensor's first element to its last.
void access(std::string_view name, const Tensor &tensor, Use use) {
    if (tensor.numel() == 0) return;
    const size_t bytes = at::detail::computeStorageNbytes(tensor.sizes(), tensor.strides(), tensor.element_size());
    gpu::races::access(name, tensor.const_data_ptr(), bytes, use);
}

// A GPU adds by atomics, in an order that changes from call to call.
void shuffle_rows(IValue *arguments) {
    static thread_local at::Generator generator = at::detail::createCPUGenerator();
    IValue &dim = arguments[1], &index = arguments[2], &source = arguments[3];
    if (index.toTensor().numel() < 2) return;
    const Tensor order = at::randperm(index.toTensor().numel(), generator);
    index = index.toTensor().index_select(0, order);
    source = source.toTensor().index_select(dim.toInt(), order);
}

// Runs the CPU's operator on the arguments at the top of the stack. Its schema says which of them it writes.
void run(const c10::OperatorHandle &op, Stack *stack) {
    const auto &arguments = op.schema().arguments();
    const std::string &name = op.operator_name().name;
    IValue *given = stack->data() + stack->size() - arguments.size();
    if (is_work(op))
        for (size_t i = 0; i < arguments.size(); i++)
            for (const Tensor &tensor : tensors_of(given[i])) access(name, tensor, arguments[i].alias_info() ? Use::Write : Use::Read);
    if (name.starts_with("aten::index_add")) shuffle_rows(given);
    op.redispatchBoxed(c10::DispatchKeySet(c10::DispatchKey::CPU), stack);
}

// ── Captured operators ──

// An argument with each tensor replaced by one of the same layout that is filled with `value`.
IValue placeholder(const IValue &x, int value) {
    if (x.isList() && !tensors_of(x).empty()) {
        c10::impl::GenericList list(x.toList().elementType());
        for (const IValue &item : x.toListRef()) list.push_back(placeholder(item, value));
        return list;
    }
    // A number from the host has its own memory, and its value.
    if (!x.isTensor() || !x.toTensor().defined() || x.toTensor().storage().data_ptr().get_context()) return x;
    const size_t bytes = x.toTensor().storage().nbytes();
    c10::DataPtr zeros = untouched(bytes + 1);
    if (value) std::memset(zeros.get(), value, bytes);
    return lent(x.toTensor(), c10::Storage({}, bytes, std::move(zeros), c10::GetCPUAllocator(), true));
}

// Results with the shapes and dtypes of a call's. Its arguments hold no values yet, so it runs on zeros, which are valid
// indices, or else on bytes of 1, which are valid divisors.
Stack probe(const c10::OperatorHandle &op, const Stack &given, int value = 0) {
    Stack stack;
    for (const IValue &x : given) stack.push_back(placeholder(x, value));
    try {
        op.redispatchBoxed(c10::DispatchKeySet(c10::DispatchKey::CPU), &stack);
        return stack;
    } catch (const c10::Error &error) {
        if (value || error.msg().find("ZeroDivisionError") == std::string::npos) throw;
        return probe(op, given, 1);
    }
}

// Runs a captured call, and copies its new tensors to `outputs`.
void replay(const c10::OperatorHandle &op, Stack stack, const std::vector<Tensor> &outputs, int device) {
    const at::AutoDispatchBelowADInplaceOrView below;
    std::vector<Tensor> used = outputs;
    for (const IValue &x : stack) std::ranges::copy(tensors_of(x), std::back_inserter(used));
    std::vector<std::pair<c10::Storage, const void *>> seen;
    for (const Tensor &tensor : used) {
        const c10::Storage &storage = tensor.storage();
        // Numbers are the graph's own.
        if (tensor.nbytes() == 0 || storage.data_ptr().get_context()) continue;
        TORCH_CHECK(gpu::owner(storage.data()) == device,
            "CUDA error: an illegal memory access was encountered: a graph runs ", op.operator_name(),
            " on memory that was freed");
        seen.emplace_back(storage, storage.data());
    }
    run(op, &stack);
    for (const Tensor &output : outputs) access(op.operator_name().name, output, Use::Write);
    for (const auto &[storage, data] : seen)
        TORCH_CHECK(storage.data() == data, "a graph cannot resize a result of ", op.operator_name());
    auto output = outputs.begin();
    for (size_t i = 0; i < stack.size(); i++)
        if (!op.schema().returns()[i].alias_info())
            for (const Tensor &result : tensors_of(stack[i])) output++->copy_(result);
}

// Adds a call to the graph that is being captured, and returns its results, which each replay fills.
Stack capture(const c10::OperatorHandle &op, const IValue *given, int device) {
    const auto &arguments = op.schema().arguments(), &returns = op.schema().returns();
    TORCH_CHECK(!synchronizes(op, given), NOT_PERMITTED, op.operator_name(), " waits for the GPU");
    TORCH_CHECK(!op.hasTag(at::Tag::nondeterministic_seeded), NOT_PERMITTED, op.operator_name(),
        " uses a generator that is not registered with the graph");
    const auto host_arguments = [&] {
        Call call(op, given, arguments.size());
        Stack stack;
        for (size_t i = 0; i < arguments.size(); i++) stack.push_back(call.on_host(given[i], arguments[i]));
        return stack;
    };
    std::optional<Stack> probed;
    const auto example = [&](size_t result) {
        if (!probed) probed = probe(op, host_arguments());
        return probed->at(result);
    };
    std::vector<Tensor> outputs;
    const auto allocate = [&](const Tensor &like) {
        if (!like.defined()) return like;
        const Tensor output = at::empty_like(like, like.options().device(c10::kCUDA, device));
        outputs.push_back(lent(output, lent(output.storage())));
        return output;
    };
    Stack results;
    for (size_t i = 0; i < returns.size(); i++) {
        if (const c10::AliasInfo *alias = returns[i].alias_info()) {
            const auto same = [&](const c10::Argument &argument) { return argument.alias_info() && *argument.alias_info() == *alias; };
            const IValue &out = given[std::ranges::find_if(arguments, same) - arguments.begin()];
            if (out.isTensor() && out.toTensor().numel() == 0) out.toTensor().resize_(example(i).toTensor().sizes());
            results.push_back(out);
        } else if (const IValue like = example(i); like.isTensorList()) {
            c10::List<Tensor> list;
            for (const Tensor &item : like.toTensorVector()) list.push_back(allocate(item));
            results.emplace_back(list);
        } else {
            TORCH_CHECK(like.isTensor(), NOT_PERMITTED, op.operator_name(), " returns a value to the host");
            results.emplace_back(allocate(like.toTensor()));
        }
    }
    gpu::queue(current_stream(device), [op, stack = host_arguments(), outputs, device] { replay(op, stack, outputs, device); });
    return results;
}

// ── Dispatch ──

// What an idle GPU gives instead of computing: products, and what is written to many floating-point numbers.
std::optional<Tensor> left_out(const c10::OperatorHandle &op, const IValue *given) {
    const auto &schema = op.schema();
    if (schema.returns().size() != 1) return {};
    for (size_t i = 0; i < schema.arguments().size(); i++) {
        const c10::AliasInfo *alias = schema.arguments()[i].alias_info();
        if (!alias || !alias->isWrite() || !given[i].isTensor()) continue;
        const Tensor &out = given[i].toTensor();
        if (is_work(op) && out.is_cuda() && out.is_floating_point() && out.numel() >= 512) return out;
        return {};
    }
    const size_t left = schema.name() == "aten::addmm";
    if (!left && schema.name() != "aten::mm") return {};
    return given[left].toTensor().new_empty({given[left].toTensor().size(0), given[left + 1].toTensor().size(1)});
}

void compute(const c10::OperatorHandle &op, c10::DispatchKeySet, Stack *stack) {
    const at::AutoDispatchBelowADInplaceOrView below;
    const auto &arguments = op.schema().arguments();
    const size_t first = stack->size() - arguments.size();
    if (const auto result = gpu::is_idle() ? left_out(op, stack->data() + first) : std::nullopt) {
        stack->resize(first);
        return stack->push_back(*result);
    }
    Call call(op, stack->data() + first, arguments.size());
    if (call.captured()) {
        const Stack results = capture(op, stack->data() + first, call.device());
        stack->resize(first);
        stack->insert(stack->end(), results.begin(), results.end());
        return;
    }
    const bool waits = synchronizes(op, stack->data() + first);
    for (size_t i = 0; i < arguments.size(); i++)
        (*stack)[first + i] = call.on_host((*stack)[first + i], arguments[i]);
    gpu::Stream *stream = current_stream(call.device());
    if (is_work(op)) gpu::queue(stream, [&] { run(op, stack); });
    else run(op, stack);
    if (waits) gpu::races::synchronize(stream, call.device());
    if (op.schema().is_mutable()) call.follow();
    for (size_t i = first; i < stack->size(); i++) (*stack)[i] = call.on_gpu((*stack)[i]);
}

// A GPU's softmax of halves can give single precision, the CPU's takes that.
void softmax(const c10::OperatorHandle &op, c10::DispatchKeySet keys, Stack *stack) {
    const size_t first = stack->size() - op.schema().arguments().size();
    IValue &half_to_float = (*stack)[first + 2];
    if (half_to_float.toBool()) (*stack)[first] = (*stack)[first].toTensor().to(at::kFloat);
    half_to_float = false;
    compute(op, keys, stack);
}

void softmax_backward(const c10::OperatorHandle &op, c10::DispatchKeySet keys, Stack *stack) {
    const size_t first = stack->size() - op.schema().arguments().size();
    const at::ScalarType wanted = (*stack)[first + 3].toScalarType();
    (*stack)[first + 3] = (*stack)[first].toTensor().scalar_type();
    compute(op, keys, stack);
    stack->back() = stack->back().toTensor().to(wanted);
}

Tensor empty(c10::IntArrayRef size, std::optional<at::ScalarType> type, std::optional<at::Layout>,
    std::optional<at::Device> device, std::optional<bool>, std::optional<at::MemoryFormat> format) {
    const c10::OptionalDeviceGuard guard(device);
    return at::detail::empty_generic(size, &gpu_memory, c10::DispatchKeySet(c10::DispatchKey::CUDA),
        c10::dtype_or_default(type), format);
}

Tensor empty_strided(c10::IntArrayRef size, c10::IntArrayRef stride, std::optional<at::ScalarType> type,
    std::optional<at::Layout>, std::optional<at::Device> device, std::optional<bool>) {
    const c10::OptionalDeviceGuard guard(device);
    return at::detail::empty_strided_generic(
        size, stride, &gpu_memory, c10::DispatchKeySet(c10::DispatchKey::CUDA), c10::dtype_or_default(type));
}

// Attention by matrix products and a softmax, which every device has.
int64_t choose_attention(const Tensor &, const Tensor &, const Tensor &, const std::optional<Tensor> &, double, bool,
    std::optional<double>, bool) {
    return 0;
}

// Whether the operator only looks at its tensors in another way, or makes tensors for any device: libtorch does that
// by the operators below.
bool is_general(const c10::FunctionSchema &schema) {
    bool has_tensor = false, has_device = false;
    for (const c10::Argument &argument : schema.arguments()) {
        if (argument.alias_info() && !argument.alias_info()->isWrite()) return true;
        has_tensor |= argument.type()->isSubtypeOf(*c10::TensorType::get());
        has_device |= argument.name() == "device";
    }
    return has_tensor && has_device;
}

// Only GPUs have a product of halves in single precision. Registered for the CPU first, it becomes the stand-in's below.
Tensor &wide_product(const Tensor &a, const Tensor &b, at::ScalarType type, Tensor &out) {
    TORCH_CHECK(a.scalar_type() == b.scalar_type() && type == out.scalar_type() && type == at::kFloat,
        "mm: factors of one type and a result in f32 are expected");
    TORCH_CHECK(out.size(0) == a.size(0) && out.size(1) == b.size(1), "mm: the result is not resized");
    return out.copy_(a.to(type).mm(b.to(type)));
}

Tensor &wide_sum(const Tensor &start, const Tensor &a, const Tensor &b, at::ScalarType type, const at::Scalar &beta,
    const at::Scalar &alpha, Tensor &out) {
    Tensor product = out.new_empty(out.sizes());
    wide_product(a, b, type, product).mul_(alpha);
    // As in BLAS, a factor of 0 ignores even NaN.
    return out.copy_(beta.equal(0) ? product : product.add_(start, beta));
}

TORCH_LIBRARY_IMPL(aten, CPU, library) {
    library.impl("mm.dtype_out", wide_product);
    library.impl("addmm.dtype_out", wide_sum);
}

TORCH_LIBRARY_IMPL(aten, CUDA, library) {
    std::set<std::string> done = {"aten::empty.memory_format", "aten::empty_strided", "aten::as_strided", "aten::view",
        "aten::_reshape_alias", "aten::_fused_sdp_choice", "aten::_softmax", "aten::_log_softmax", "aten::_softmax_backward_data",
        "aten::_log_softmax_backward_data"};
    library.impl("empty.memory_format", empty);
    library.impl("empty_strided", empty_strided);
    library.impl("as_strided", at::native::as_strided_tensorimpl);
    library.impl("view", at::native::view);
    library.impl("_reshape_alias", at::native::_reshape_alias);
    library.impl("_fused_sdp_choice", choose_attention);
    for (const char *name : {"_softmax", "_log_softmax"})
        library.impl(name, torch::CppFunction::makeFromBoxedFunction<&softmax>());
    for (const char *name : {"_softmax_backward_data", "_log_softmax_backward_data"})
        library.impl(name, torch::CppFunction::makeFromBoxedFunction<&softmax_backward>());

    const c10::Dispatcher &operators = c10::Dispatcher::singleton();
    for (const auto key : {c10::DispatchKey::CPU, c10::DispatchKey::CompositeExplicitAutograd})
        for (const c10::OperatorName &name : operators.getRegistrationsForDispatchKey(key)) {
            const std::string text = c10::toString(name);
            if (text.rfind("aten::", 0) != 0 || !done.insert(text).second) continue;
            const auto op = c10::Dispatcher::singleton().findSchema(name);
            if (!op || (key != c10::DispatchKey::CPU && is_general(op->schema()))) continue;
            library.impl(text.c_str(), torch::CppFunction::makeFromBoxedFunction<&compute>());
        }
}

} // namespace

Tensor on_host(const Tensor &tensor) {
    const Tensor host = lent(tensor, lent(tensor.storage()));
    if (tensor.is_cuda())
        gpu::queue(current_stream(tensor.device().index()), [host] { access("a GPU-only operator", host, Use::Read); });
    return host;
}

// ── What libtorch asks of CUDA ──

struct CUDAHooks final : at::CUDAHooksInterface {
    explicit CUDAHooks(at::CUDAHooksArgs) {}
    void init() const override {}
    bool isBuilt() const override { return true; }
    bool isAvailable() const override { return gpu::count() > 0; }
    bool hasCUDA() const override { return true; }
    bool hasPrimaryContext(c10::DeviceIndex) const override { return true; }
    int getNumGPUs() const override { return gpu::count(); }
    c10::DeviceIndex deviceCount() const override { return c10::cuda::device_count(); }
    c10::DeviceIndex current_device() const override { return c10::cuda::current_device(); }
    c10::DeviceIndex getCurrentDevice() const override { return c10::cuda::current_device(); }
    void setCurrentDevice(c10::DeviceIndex device) const override { c10::cuda::set_device(device); }
    void deviceSynchronize(c10::DeviceIndex) const override { c10::cuda::device_synchronize(); }
    c10::Allocator *getCUDADeviceAllocator() const override { return &gpu_memory; }
    c10::Allocator *getPinnedMemoryAllocator() const override { return c10::GetCPUAllocator(); }
    c10::Device getDeviceFromPtr(void *address) const override {
        const int owner = gpu::owner(address);
        TORCH_CHECK(owner >= 0, "The specified pointer resides on host memory and is not registered with any CUDA device.");
        return c10::Device(c10::kCUDA, c10::DeviceIndex(owner));
    }
    const at::Generator &getDefaultGenerator(c10::DeviceIndex device) const override { return dice(device); }
    at::Generator getNewGenerator(c10::DeviceIndex device) const override { return at::make_generator<Dice>(device); }
};

namespace at {
using ::CUDAHooks;
REGISTER_CUDA_HOOKS(CUDAHooks)
} // namespace at
