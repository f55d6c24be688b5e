/* What the kernel is told without Python being woken: attributes of a directory, and that a name is not there. All of it
 * runs in the thread that serves.
 *
 * A table of one place for each inode, which later ones take. When a place was last answered from is remembered for a
 * while after it is hidden, and it is not taken meanwhile: who makes the kernel forget has to let the answer arrive.
 * That a name is missing the kernel does not keep, so nobody has to wait for that.
 */

#define PY_SSIZE_T_CLEAN
#include "_shown.h"
#include "_clock.h"
#include "_stat.h"

#include <linux/limits.h>
#include <string.h>

#define PLACES 1024
#define TRIES 4 /* who asks for what is missing again and again is answered by Python, which has the kernel keep it */
#define REMEMBERED_NS 1000000000u
#define TIDY_NS 100000000u

static struct place {
    fuse_ino_t ino;
    uint64_t until_ns; /* 0: hidden */
    uint64_t answered_ns;
    pid_t thread; /* that was answered since the last change; 0: none, -1: several, or not known */
    struct stat attr;
    PyObject *names; /* all there are, as keys; NULL: not known */
    int tries;       /* so many more names may be answered to be missing */
} places[PLACES];

static uint64_t answered, missed;
static uint64_t tidied_ns;

static void hide_place(struct place *place)
{
    place->until_ns = 0;
    Py_CLEAR(place->names);
}

/* Nobody hides a directory that is left alone, and its names may be megabytes that no budget counts any more. */
static void tidy(uint64_t now)
{
    if (now < tidied_ns + TIDY_NS)
        return;
    tidied_ns = now;
    for (int i = 0; i < PLACES; i++)
        if (now >= places[i].until_ns)
            hide_place(&places[i]);
}

void shown_begin(void)
{
    PyGILState_STATE gil = PyGILState_Ensure();
    for (int i = 0; i < PLACES; i++)
        hide_place(&places[i]);
    PyGILState_Release(gil);
    memset(places, 0, sizeof places);
    answered = missed = 0;
}

bool shown_getattr(fuse_req_t req, fuse_ino_t ino)
{
    struct place *place = &places[ino % PLACES];
    uint64_t now;

    if (place->ino != ino || !place->until_ns || (now = clock_ns()) >= place->until_ns)
        return false;
    pid_t thread = fuse_req_ctx(req)->pid;
    place->thread = thread && (!place->thread || place->thread == thread) ? thread : -1;
    place->answered_ns = now;
    answered++;
    fuse_reply_attr(req, &place->attr, (double)(place->until_ns - now) / 1e9);
    return true;
}

bool shown_missing(fuse_ino_t parent, const char *name)
{
    struct place *place = &places[parent % PLACES];

    if (place->ino != parent || !place->names || !place->tries || clock_ns() >= place->until_ns)
        return false;
    if (strlen(name) > NAME_MAX || !strcmp(name, ".") || !strcmp(name, ".."))
        return false;
    PyGILState_STATE gil = PyGILState_Ensure();
    PyObject *key = PyBytes_FromString(name);
    int there = key ? PyDict_Contains(place->names, key) : -1;
    Py_XDECREF(key);
    if (there < 0)
        PyErr_Clear();
    PyGILState_Release(gil);
    if (there)
        return false;
    place->tries--;
    missed++;
    return true;
}

uint64_t shown_count(void)
{
    return answered;
}

uint64_t shown_missed(void)
{
    return missed;
}

/* --- for Python --------------------------------------------------------------------------------------------------- */

PyObject *show(PyObject *module, PyObject *const *arguments, Py_ssize_t count)
{
    (void)module;
    if (count != 4 || (arguments[3] != Py_None && !PyDict_Check(arguments[3]))) {
        PyErr_SetString(PyExc_TypeError, "show(attr, unit_bytes, left_s, names)");
        return NULL;
    }
    long unit = PyLong_AsLong(arguments[1]);
    double left_s = PyFloat_AsDouble(arguments[2]);
    struct stat attr;
    if (PyErr_Occurred() || !stat_of(arguments[0], unit, &attr))
        return NULL;
    uint64_t now = clock_ns();
    tidy(now);
    struct place *place = &places[attr.st_ino % PLACES];
    if (place->ino != attr.st_ino) {
        if (place->answered_ns + REMEMBERED_NS > now)
            Py_RETURN_NONE;
        place->answered_ns = 0;
        place->thread = 0;
    }
    place->ino = attr.st_ino;
    place->until_ns = left_s > 0 ? now + (uint64_t)(left_s * 1e9) : 0;
    Py_XSETREF(place->names, left_s > 0 && arguments[3] != Py_None ? Py_NewRef(arguments[3]) : NULL);
    place->tries = TRIES;
    place->attr = attr;
    Py_RETURN_NONE;
}

/* Find the place that an inode has, NULL: none. False: that is no number, and an exception is set. */
static bool place_of(PyObject *argument, struct place **place)
{
    unsigned long long ino = PyLong_AsUnsignedLongLong(argument);
    if (ino == (unsigned long long)-1 && PyErr_Occurred())
        return false;
    *place = places[ino % PLACES].ino == ino ? &places[ino % PLACES] : NULL;
    return true;
}

PyObject *hide(PyObject *module, PyObject *argument)
{
    struct place *place;
    (void)module;
    if (!place_of(argument, &place))
        return NULL;
    if (!place)
        Py_RETURN_NONE;
    hide_place(place);
    if (!place->answered_ns)
        Py_RETURN_NONE;
    return PyFloat_FromDouble((double)(clock_ns() - place->answered_ns) / 1e9);
}

PyObject *take_told(PyObject *module, PyObject *argument)
{
    struct place *place;
    (void)module;
    if (!place_of(argument, &place))
        return NULL;
    if (!place)
        return PyLong_FromLong(0);
    pid_t thread = place->thread;
    place->thread = 0;
    return PyLong_FromLong(thread);
}

PyObject *hide_all(PyObject *module, PyObject *nothing)
{
    (void)module;
    (void)nothing;
    for (int i = 0; i < PLACES; i++)
        hide_place(&places[i]);
    Py_RETURN_NONE;
}
