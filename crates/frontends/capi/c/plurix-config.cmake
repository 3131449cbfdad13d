# find_package(plurix CONFIG) defines two targets:
#   plurix::plurix   for shared-memory programs that are started with `plurix run`
#   plurix::client   for programs that join a cluster and use transactions
get_filename_component(_plurix_lib "${CMAKE_CURRENT_LIST_DIR}/../.." ABSOLUTE)

if(NOT TARGET plurix::plurix)
  add_library(plurix::plurix STATIC IMPORTED)
  set_target_properties(plurix::plurix PROPERTIES
    IMPORTED_LOCATION "${_plurix_lib}/libplurix.a"
    INTERFACE_INCLUDE_DIRECTORIES "${_plurix_lib}/../include"
    INTERFACE_COMPILE_OPTIONS "-fno-pie;-fdata-sections"
    INTERFACE_LINK_OPTIONS "-no-pie;-static-libstdc++;LINKER:@${_plurix_lib}/plurix.options;LINKER:-T,${_plurix_lib}/plurix.ld"
    INTERFACE_LINK_LIBRARIES "pthread;dl;m")

  add_library(plurix::client SHARED IMPORTED)
  set_target_properties(plurix::client PROPERTIES
    IMPORTED_LOCATION "${_plurix_lib}/libplurix.so"
    INTERFACE_INCLUDE_DIRECTORIES "${_plurix_lib}/../include")
endif()
